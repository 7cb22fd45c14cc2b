"""The lines of a crash that a failed deploy quotes."""

from __future__ import annotations

from controller.model.log_excerpts import last_exception, without_library_frames
from controller.model.release_notices import variable_notices

CRASH = """\
Traceback (most recent call last):
  File "/app/.hostd/python/lib/python3.13/site-packages/gunicorn/util.py", line 411, in import_app
    mod = importlib.import_module(module)
          ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/app/app.py", line 2, in <module>
    os.environ["A"]
  File "<frozen os>", line 716, in __getitem__
KeyError: 'A'

gunicorn.errors.HaltServer: <HaltServer 'Worker failed to boot.' 3>""".splitlines()


def test_only_the_apps_own_frames_and_its_exception_remain() -> None:
    assert without_library_frames(CRASH) == [CRASH[0], *CRASH[4:6], CRASH[7], CRASH[9]]
    assert last_exception(CRASH) == "KeyError: 'A'"
    assert last_exception(["GET /Error: 200", "No Error here"]) == ""


def test_variables_without_an_effect_are_named_without_their_values() -> None:
    variables = {"PROCFILE_WEB": "x", "PROCFILE_WORKER": "x", "DB": "postgres://a:marker@localhost/a", "A": "x"}
    later, ignored, local = variable_notices("a", variables)
    assert (later.split()[-1], "PROCFILE_WORKER" in ignored, "in DB is" in local) == ("PROCFILE_WEB", True, True)
    assert "marker" not in local
