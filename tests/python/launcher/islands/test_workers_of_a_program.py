"""Elastic workers are started from a Python script, and not from a command of the user's."""


def test_a_program_is_refused_before_it_runs(usage_error, tmp_path):
    said = usage_error("run", "--elastic", "--islands=2", "--workers=2", "touch", tmp_path / "ran")
    assert "--workers needs a Python script, and touch is a program" in said
    assert not (tmp_path / "ran").exists()
