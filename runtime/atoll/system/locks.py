"""Locks files, also on file systems that have no locks."""

from __future__ import annotations

import fcntl


def lock(descriptor: int) -> bool:
    """Locks an open file until it is closed. Returns False if another process holds it.

    NFS without a lock service, and Lustre without the option flock, lock nothing and give True.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True
