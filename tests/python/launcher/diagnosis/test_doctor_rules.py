"""The rules of `atoll doctor`, each on both sides of its threshold."""

import pytest

from atoll_launcher.diagnosis import rules
from atoll_launcher.diagnosis.rules import CheckLevel

MB = 1e6


@pytest.mark.parametrize(
    ("finding", "level", "advice"),
    [
        (rules.mtu(1500, 1448), CheckLevel.OK, ""),
        (rules.mtu(1200, 1148), CheckLevel.WARN, "MTU"),
        (rules.large_packets(True, None), CheckLevel.OK, ""),
        (rules.large_packets(False, 1300), CheckLevel.FAIL, "mtu 1300"),
        (rules.large_packets(False, None), CheckLevel.FAIL, "middlebox"),
        # 100 Mbit/s over 80 ms has 1 MB in flight, and one connection needs twice that.
        (rules.buffers(12.5 * MB, 0.08, 4 << 20, 6 << 20), CheckLevel.OK, ""),
        (
            rules.buffers(12.5 * MB, 0.08, 1 << 20, 6 << 20),
            CheckLevel.WARN,
            'wmem="4096 65536 2097152"',
        ),
        (rules.buffers(12.5 * MB, 0.08, 4 << 20, 1 << 20), CheckLevel.WARN, "tcp_rmem"),
        (rules.congestion("cubic", ["cubic", "bbr"], 0.08, 0.01), CheckLevel.WARN, "sysctl -w"),
        (rules.congestion("cubic", ["cubic"], 0.08, 0.01), CheckLevel.WARN, "modprobe tcp_bbr"),
        (rules.congestion("cubic", ["cubic"], 0.08, 0.0), CheckLevel.OK, ""),
        (rules.congestion("cubic", ["cubic"], 0.001, 0.01), CheckLevel.OK, ""),
        (rules.congestion("bbr", ["cubic", "bbr"], 0.08, 0.01), CheckLevel.OK, ""),
        (rules.clock(0.4, 0.001, certificates=True), CheckLevel.OK, ""),
        (rules.clock(-30.0, 0.001, certificates=True), CheckLevel.WARN, "set-ntp"),
        (rules.clock(-400.0, 0.001, certificates=True), CheckLevel.FAIL, "set-ntp"),
        (rules.clock(-400.0, 0.001, certificates=False), CheckLevel.WARN, "set-ntp"),
        (rules.certificate("island 'a'", 29.0), CheckLevel.OK, ""),
        (rules.certificate("island 'a'", 2.0), CheckLevel.WARN, "atoll token"),
        (rules.certificate("island 'a'", -1.0), CheckLevel.FAIL, "atoll token"),
        (rules.versions("0.1.0", "0.1.0"), CheckLevel.OK, ""),
        (rules.versions("0.1.0", "0.2.0"), CheckLevel.WARN, "atoll 0.2.0"),
        (rules.reached_back("10.0.0.7", ["", ""], ["10.0.0.7"]), CheckLevel.OK, ""),
        (rules.reached_back("10.0.0.7", ["refused"], ["10.0.0.7"]), CheckLevel.WARN, "either side"),
        (
            rules.reached_back("10.0.0.7", ["refused"], [], here_alone=True),
            CheckLevel.WARN,
            "either",
        ),
        (rules.reached_back("10.0.0.7", ["", ""], [], here_alone=True), CheckLevel.OK, ""),
        (rules.reached_back("198.51.100.7", [""], ["10.0.0.7"]), CheckLevel.WARN, "=198.51.100.7"),
        (rules.islands({"a": "", "b": ""}, reached=False), CheckLevel.OK, ""),
        (
            rules.islands({"a": "", "b": "refused"}, reached=True),
            CheckLevel.WARN,
            "dial this machine",
        ),
        (
            rules.islands({"a": "", "b": "refused"}, reached=False),
            CheckLevel.WARN,
            "that both reach",
        ),
        (rules.islands({"a": "no", "b": "refused"}, reached=False), CheckLevel.FAIL, "open a port"),
        (rules.open_files(1024), CheckLevel.WARN, "ulimit"),
        (rules.open_files(65536), CheckLevel.OK, ""),
    ],
)
def test_each_rule_gives_the_expected_level_and_advice(finding, level, advice):
    assert finding.level is level
    assert advice in finding.advice
    assert bool(finding.advice) == (level is not CheckLevel.OK)


def test_rates_say_when_several_connections_pay():
    alike = rules.rates((10 * MB, 10 * MB), (11 * MB, 11 * MB), 250 * MB)
    pays = rules.rates((10 * MB, 10 * MB), (40 * MB, 11 * MB), 250 * MB)
    most = rules.rates((200 * MB, 10 * MB), (240 * MB, 11 * MB), 250 * MB)
    assert "pay" not in alike.text
    assert "several connections are faster" in pays.text
    assert "the limit of this test" in most.text
    assert "80 Mbit/s up and 80 Mbit/s down with 1 connection" in alike.text
