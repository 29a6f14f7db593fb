"""A site's certificate gives way to the token of the job's new authority."""

import pytest

from atoll_launcher.trust import certs, enroll


@pytest.mark.parametrize(("signer", "is_replaced"), [("old", False), ("new", True)])
def test_that_needs_no_answer_of_a_coordinator(tmp_path, monkeypatch, signer, is_replaced):
    for name in ("old", "new"):
        certs.make_authority("reef", tmp_path / name, days=30)
    certs.issue_island(tmp_path / "old", "kelp", None, days=30)
    own = enroll.Identity.in_folder(tmp_path / "old/kelp")
    token = enroll.read(
        certs.make_token(tmp_path / signer, "127.0.0.1:1", "kelp", "1h", offset_s=5)
    )
    monkeypatch.setattr(enroll, "explain_refusal", lambda *_, **__: "")
    assert enroll._should_replace(own, token, is_named=False) == is_replaced
