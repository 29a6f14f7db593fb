"""Checks the releases of other libraries, and replaces their functions.

What atoll knows of a library stands in the package that it serves: `data/libraries`,
`model/libraries` or `trainers`. Only there are the library's private names used.
"""

import logging

logging.getLogger(__name__).parent = logging.getLogger("atoll.trainers")
