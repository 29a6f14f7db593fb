"""The command line of atoll: start islands, supervise them, show what the job does."""

import atoll.moved_modules  # noqa: F401 - it keeps the former modules of this package importable
