"""Finding and parsing app.json."""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import AsyncIterator

import pytest

from buildpack.errors import PushRefused
from buildpack.receive.setup.app_json import AppJson, parse_app_json
from buildpack.receive.setup.apply import APP_JSON_MAX_BYTES, app_json_path, upload_and_read
from controller.model.apps import LEGACY_PARENT_META_KEY, App, AppSetup
from controller.model.builds import DeclaredSchedule
from hostd.types.health import HealthCheck

APP = App(id="1", name="shop")


def test_every_spelling_of_the_schema_is_read() -> None:
    document = {
        "addons": ["heroku-postgresql:mini", {"plan": "heroku-redis", "as": "QUEUE"}, "jawsdb", "papertrail:choklad"],
        "env": {
            "MODE": "live",
            "WORKERS": 2,
            "DEBUG": {"value": False},
            "KEY": {"generator": "secret"},
            "TOKEN": {"description": "From the vendor"},
            "EMPTY": {"value": "", "required": True},
            "OPTIONAL": {"required": "false"},
            "HEROKU_APP_NAME": {"required": True},
            "HEROKU_PARENT_APP_NAME": {"required": True},
        },
        "formation": [{"process": "web", "quantity": "2", "size": "eco"}, {"process": "worker", "quantity": 50}],
        "scripts": {"postdeploy": {"command": "seed"}, "dokku": {"predeploy": "x"}},
    }
    result = parse_app_json(json.dumps(document).encode("utf-8-sig"), APP)
    assert result.setup == AppSetup(
        defaults={"MODE": "live", "WORKERS": "2", "DEBUG": "false", "HEROKU_APP_NAME": "shop"},
        generated=("KEY",),
        required={"TOKEN": "From the vendor", "EMPTY": ""},
        resources={"DATABASE_URL": "postgres", "QUEUE_URL": "redis", "JAWSDB_URL": "mysql"},
        counts={"web": 2, "worker": 4},
    )
    assert result.postdeploy == "seed"
    assert [warning.split("'")[1] for warning in result.warnings] == ["papertrail:choklad", "worker"]
    assert "'papertrail:choklad' is not available" in result.warnings[0]


def test_keys_of_dokku_are_translated_and_the_others_are_named() -> None:
    content = b"""{
      "name": "shop", "image": "herokuish", "stack": "heroku-20", // a comment
      "buildpacks": [{"url": "https://a.test//b"}, "heroku/python",],
      "env": {"A": {"value": {"nested": [{"x": 1}]}, "sync": true}},
      "formation": {"web": {"size": "basic"}},
      "scripts": {"dokku": {"predeploy": "migrate /* all */", "postdeploy": "notify"}, "pr-predestroy": "x"},
      "cron": [
        {"command": "report", "schedule": "@daily", "concurrency_policy": "replace"},
        {"command": "paused", "schedule": "@daily", "maintenance": true}
      ],
      "healthchecks": {
        "web": [
          {"type": "startup", "listening": true},
          {"name": "up", "path": "up", "port": 8000, "attempts": 5, "initialDelay": 30, "timeout": 60, "wait": 0,
           "content": "ok", "httpHeaders": [{"name": "Host", "value": "a.test"}]},
          {"type": "liveness", "path": "/other"}
        ],
        "admin-web": [{"command": ["check"]}],
        "worker": [{"command": ["ping"]}]
      }
    }"""
    result = parse_app_json(content, APP)
    assert result.buildpacks == ("https://a.test//b", "heroku/python")
    assert (result.dokku_predeploy, result.dokku_postdeploy) == ("migrate /* all */", "notify")
    assert result.schedules == (DeclaredSchedule(cron_expression="@daily", command="report"),)
    assert result.checks == {
        "web": HealthCheck(
            kind="http",
            path="/up",
            host="a.test",
            interval_s=5,
            timeout_s=60,
            failures_until_down=5,
            start_timeout_s=355,
        ),
        "admin-web": HealthCheck(
            kind="command", command=("check",), interval_s=5, timeout_s=5, requires_connection=True
        ),
    }
    assert {key.split()[0] for key in result.ignored} == {
        *("image", "stack", "env.sync", "formation.size", "scripts.pr-predestroy", "cron.concurrency_policy"),
        *("healthchecks.web", "healthchecks.worker", "healthchecks.port", "healthchecks.content"),
    }
    assert not parse_app_json(b'{"stack": "container", "buildpacks": ["heroku/go"]}', APP).buildpacks


def test_review_environment_applies_only_to_review_apps() -> None:
    content = b'{"addons": "jawsdb", "environments": {"review": {"addons": [], "scripts": {"postdeploy": "seed"}}}}'
    review = parse_app_json(content, App(id="2", name="review", meta={LEGACY_PARENT_META_KEY: "1"}))
    assert (review.postdeploy, review.setup) == ("seed", AppSetup())
    parent = parse_app_json(content, APP)
    assert (parent.postdeploy, parent.setup.resources) == ("", {"JAWSDB_URL": "mysql"})


@pytest.mark.parametrize("content", [b"", b"[1]", b'{"expo": {"name": "x"}}', b'{"env": [], "addons": null}'])
def test_unrelated_or_empty_file_asks_for_nothing(content: bytes) -> None:
    assert parse_app_json(content, APP) == AppJson(schedules=())


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b'{\n  "env" 1}', "app.json:2:9"),
        (b'{"addons": [3]}', r"addons\[0\]"),
        (b'{"env": {"A": "\\ud800"}}', "invalid"),
        pytest.param(b"[" * 100_000, "app.json", id="deep"),
        pytest.param(b'"' + b'\\"' * 100_000, "app.json:1", id="open string"),
        pytest.param(b"{" + b"/* " * 80_000, "app.json:1", id="open comment"),
        (b'{ /* a\nb */ "env" 1}', "app.json:2:12"),
        (b'{"cron": {"command": "x"}}', r"\$.cron"),
        (b'{"cron": [{"command": " ", "schedule": "@daily"}]}', r"cron\[0\].command"),
        pytest.param(json.dumps({"cron": [{"command": "x", "schedule": "@daily"}] * 51}).encode(), "<= 50", id="many"),
        (b'{"buildpacks": [{"name": "x"}]}', "url"),
        (b'{"healthchecks": {"web": {"readiness": {}}}}', "healthchecks"),
        (b'{"healthchecks": {"web": [{"path": "/", "wait": -1}]}}', "wait"),
        (b'{"healthchecks": {"web": [{"path": "/a\\r\\nb"}]}}', "malformed path"),
        (b'{"scripts": {"dokku": {"predeploy": "a\\nweb: b"}}}', "one line"),
    ],
)
def test_malformed_file_is_refused(content: bytes, message: str) -> None:
    with pytest.raises(PushRefused, match=message):
        parse_app_json(content, APP)


async def test_file_is_read_from_the_app_directory_during_the_upload() -> None:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, content in {"app.json": b" " * (APP_JSON_MAX_BYTES + 1), "./api/app.json": b"{}"}.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))

    async def chunks() -> AsyncIterator[bytes]:
        yield buffer.getvalue()

    async def upload(stream: AsyncIterator[bytes]) -> None:
        assert b"".join([chunk async for chunk in stream]) == buffer.getvalue()

    assert await upload_and_read(chunks(), upload, app_json_path({"APP_BASE": "/api/"})) == b"{}"
    assert await upload_and_read(chunks(), upload, app_json_path({"APP_JSON_PATH": ""})) == b""
    with pytest.raises(PushRefused, match="larger than"):
        await upload_and_read(chunks(), upload, app_json_path({}))


async def test_huge_header_exhausts_only_the_reader() -> None:
    header = tarfile.TarInfo("name")
    header.type, header.size = tarfile.GNUTYPE_LONGNAME, 256 * 2**20

    async def chunks() -> AsyncIterator[bytes]:
        yield header.tobuf()
        for _ in range(256):
            yield bytes(2**20)

    async def upload(stream: AsyncIterator[bytes]) -> None:
        assert sum([len(chunk) async for chunk in stream]) > header.size

    with pytest.raises(PushRefused, match="damaged"):
        await upload_and_read(chunks(), upload, "app.json")


@pytest.mark.parametrize(
    ("path", "built_in"),
    [
        ("heroku/heroku-buildpack-nodejs", "nodejs"),
        ("heroku/heroku-buildpack-python.git", "python"),
        ("heroku/heroku-buildpack-python#v200", None),
        ("fork/heroku-buildpack-nodejs", None),
    ],
)
def test_built_in_buildpacks_replace_herokus_own(path: str, built_in: str | None) -> None:
    url = f"https://example.test/{path}"
    setup = parse_app_json(json.dumps({"env": {"BUILDPACK_URL": url}}).encode(), APP).setup
    assert setup.defaults == {"BUILDPACK_URL": built_in or url}


def test_conflicting_addon_and_release_count_are_skipped() -> None:
    document = {
        "addons": ["postgres", "postgresql", "mysql", {"plan": "redis", "as": "cache_url"}],
        "formation": {"web": {"quantity": 4}, "worker": {}, "release": {}},
        "env": {"BLANK": "", "ZERO": 0, "UNSET": None, "OTHER": {"generator": "uuid", "value": "1"}},
    }
    result = parse_app_json(json.dumps(document).encode(), APP)
    assert result.setup == AppSetup(
        resources={"DATABASE_URL": "postgres", "CACHE_URL": "redis"},
        counts={"web": 4, "worker": 1},
        defaults={"ZERO": "0", "OTHER": "1"},
        required={"UNSET": ""},
    )
    assert [warning.split("'")[1] for warning in result.warnings] == ["mysql"]
    assert app_json_path({"APP_BASE": "api", "APP_JSON_PATH": ""}) == ""
