"""The program of the guide runs through the guide's commands."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from servers import eventually

GUIDE = (Path(__file__).parent / "../../../docs/guide/jetstream.md").read_text()


def test_the_program_survives_a_kill_and_gets_a_native_record(tmp_path: Path) -> None:
    [program] = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
    start, kill, append, stop = re.findall(r"^\$ zmesh (.*)", GUIDE, re.MULTILINE)
    binary, output = Path(os.environ["ZMESH"]).resolve(), tmp_path / "output"

    def zmesh(command: str) -> None:
        subprocess.run([binary, *command.split()], cwd=tmp_path, check=True)

    zmesh(start)
    with output.open("w") as file:
        service = subprocess.Popen([sys.executable, "-u", "-c", program], stdout=file)
    try:
        eventually("the first order", lambda: "1 coffee" in output.read_text())
        zmesh(kill)
        zmesh(append)
        eventually("later orders", lambda: re.search(r"tea\n\d+ coffee", output.read_text()))
    finally:
        service.kill()
        service.wait()
        zmesh(stop)
