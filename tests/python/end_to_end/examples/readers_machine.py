"""Sets up each Python that a page's commands start: test_tutorial.py makes it `sitecustomize`."""

import runpy
import sys
from pathlib import Path

runpy.run_path(str(Path(__file__).resolve().parents[2] / "startup/sitecustomize.py"))

# A reader has not installed these, and each start of a trainer would import them.
sys.modules.update(dict.fromkeys(("deepspeed", "torchao", "triton", "wandb")))

# A rehearsal divides ten minutes by the machine's clock, and leaves out the checks that do not fit.
# With more time it takes no longer, because each scene of a short script ends at an event.
if sys.argv[1:2] == ["rehearse"]:
    from atoll_launcher.rehearsal.command import rehearse

    (limit,) = (one for one in rehearse.params if "--time" in one.opts)
    limit.default = "1h"
