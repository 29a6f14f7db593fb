"""The name under which `atoll up` runs `remote_child`, because hosts of every release have it."""

import sys

from atoll_launcher.remote.remote_child import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
