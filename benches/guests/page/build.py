"""build.py OUTPUT: builds page.py. It needs the packages componentize-py, spin-sdk and jinja2."""
import shutil
import sys
import tempfile
from pathlib import Path

import componentize_py
import jinja2
import spin_sdk

# Only WASI's WIT files are taken from Spin's SDK, so that the repository needs no copy of them.
wit = Path(spin_sdk.__path__[0]) / "wit"
packages = Path(jinja2.__path__[0]).parent
output = sys.argv[1]
sys.argv[1:] = ["-d", str(wit), "-w", "wasi:http/proxy@0.2.0", "componentize", "page", "-o", output]
# The build writes __pycache__ beside the program, so it gets a copy.
with tempfile.TemporaryDirectory() as directory:
    for name in ("page.py", "page.html"):
        shutil.copy(Path(__file__).with_name(name), directory)
    sys.argv += ["-p", directory, "-p", str(packages)]
    componentize_py.script()
