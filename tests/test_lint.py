"""Type checkers and editors can read the package as it ships, and the linter checks the manual's examples with it."""

import re
import tempfile
import unittest
from pathlib import Path

import jedi
import pytest
from lint import ROOT, example_errors

pytestmark = pytest.mark.slow

PAGE = """# A page

```python
import torch

from rscd_nb import GossipDataParallel, parallelize
from rscd_nb import paralelize  # wrong

model = GossipDataParallel(torch.nn.Linear(2, 1), compression="int4")
with model.averaged(batches=loader):
    pass
```

A block without imports continues the program.

```python
model.load_gossip_state_dict(model.gossip_state_dict())
model.averaged(batch=[])  # wrong
GossipDataParallel(model.module, order="cta")  # wrong
parallelize(model.module).gossip_state_dict()
parallelize(model.module, "diloco").consensus_distance()
parallelize(model.module, input()).averaged()
parallelize(model.module, "ddp").gossip_state_dict()  # wrong
```

```python
from rscd_nb.transformers import GossipTrainer

GossipTrainer(model, gossip_options="int8")  # wrong
model.averaged(batch=[])  # another program, in which `model` is the reader's
```
"""


class Examples(unittest.TestCase):
    def test_errors_name_the_lines_of_the_page(self):
        with tempfile.TemporaryDirectory() as folder:
            (page := Path(folder, "page.md")).write_text(PAGE)
            errors = example_errors([page])
        wrong = {number for number, line in enumerate(PAGE.splitlines(), 1) if line.endswith("# wrong")}
        self.assertEqual({int(number) for number in re.findall(r"page\.md:(\d+)", errors)}, wrong, errors)


class Editors(unittest.TestCase):
    def test_go_to_definition(self):
        start = "from rscd_nb import GossipDataParallel\nmodel = GossipDataParallel(module)\n"
        for member in ("averaged", "forward"):
            script = jedi.Script(f"{start}model.{member}", project=jedi.Project(ROOT))
            expected = f"rscd_nb.distributed.data_parallel.GossipDataParallel.{member}"
            self.assertEqual([found.full_name for found in script.goto()], [expected])
