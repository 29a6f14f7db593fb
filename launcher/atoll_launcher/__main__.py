"""Entry point of `python -m atoll_launcher`, which is equivalent to `atoll`."""

import sys

from atoll_launcher.main import main

sys.exit(main())
