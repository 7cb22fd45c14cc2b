"""The translation of BuildKit's syntax, the location of the Dockerfile, and the hints for failed builds."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from buildpack.builder.errors import BuildError
from buildpack.builder.packs import dockerfile
from buildpack.builder.packs.docker.private_images import replace_images
from buildpack.builder.packs.docker.storage import LastStageTracker
from buildpack.builder.packs.docker.syntax import parse, translate


def test_dockerfile_gets_only_variables_that_it_declares() -> None:
    text = 'arg A\nARG B="1 F" \\\n C\nRUN --mount=type=secret,id=D --mount=id=e,type=secret cat $F\n# ARG F\n'
    result = translate(text, dict.fromkeys("ACDEF", "value"))
    assert (set(result.arguments), set(result.secrets)) == ({"A", "C"}, {"D", "e"})


@pytest.mark.parametrize(
    "text",
    [
        "# syntax=docker/dockerfile:1\n\nFROM a\nRUN a \\\n# comment\n\n  COPY --link\n",
        "# escape=`\nRUN a `\n COPY --link a b\n",
        "RUN cat <<-A <<'B'\nCOPY --link a b\n\tA\nCOPY --link a b\nB\n",
        "COPY --chmod=$MODE a b\nCOPY --chmod=0644 a b\nRUN --mount=type=cache,target=/a b\n",
    ],
)
def test_supported_syntax_is_unchanged(text: str) -> None:
    assert translate(text, {}).text == text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("copy --link \\\n --chmod=a+x a b", "COPY --chmod=755 a b"),
        ('RUN echo "a <<B"\nADD --link=true a b', 'RUN echo "a <<B"\nADD a b'),
        ("COPY --chmod=u+x <<E /a\ntext\nE", "COPY --chmod=744 <<E /a\ntext\nE"),
        ("RUN --mount=target=. make", "RUN --mount=target=.,type=bind make"),
        ("RUN --mount=type=secret,env=UNSET make", "RUN make"),
    ],
)
def test_unsupported_syntax_is_rewritten(text: str, expected: str) -> None:
    assert translate(text, {}).text == f"{expected}\n"


@pytest.mark.parametrize("command", ["printenv KEY", '["printenv", "KEY"]', "<<E\n#!/bin/sh\nprintenv KEY\nE"])
def test_secret_variable_keeps_its_bytes_and_is_not_traced(tmp_path: Path, command: str) -> None:
    value = "it's $(sesame)\n\n"
    result = translate(f"RUN --mount=type=secret,env=KEY {command}", {"KEY": value})
    for name, content in result.secrets.items():
        (tmp_path / name).write_text(content)
    script = result.text.split(" ", 2)[2].replace("/run/secrets", str(tmp_path))
    arguments = json.loads(script) if script.startswith("[") else ["sh", "-xc", script]
    process = subprocess.run(arguments, capture_output=True, text=True, check=True)
    assert process.stdout == f"{value}\n"
    assert "sesame" not in process.stderr + result.text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("RUN --mount=type=secret,id=key,required a", "requires the secret key"),
        ("RUN --mount=type=secret,env=a;b a", "not a valid variable name"),
        ("COPY --chmod=--help a b", "not a valid mode"),
        ("COPY --from=a --chmod=g+w a b", "only in a COPY from the build context"),
    ],
)
def test_untranslatable_syntax_is_refused(text: str, message: str) -> None:
    with pytest.raises(BuildError, match=message):
        translate(text, {})


def test_dockerfile_defaults_to_its_context_and_stays_in_the_app(tmp_path: Path) -> None:
    (tmp_path / "api").mkdir()
    (tmp_path / "api/Dockerfile").touch()
    (tmp_path / "link").symlink_to("/etc")
    assert dockerfile.locate(tmp_path, {"DOCKERFILE_CONTEXT": "api"}) == (tmp_path / "api/Dockerfile", tmp_path / "api")
    assert dockerfile.locate(tmp_path, {"DOCKERFILE_PATH": "api/Dockerfile"}) == (tmp_path / "api/Dockerfile", tmp_path)
    for name, value in (("DOCKERFILE_PATH", "link/passwd"), ("DOCKERFILE_PATH", "api"), ("DOCKERFILE_CONTEXT", "..")):
        with pytest.raises(BuildError, match=name):
            dockerfile.locate(tmp_path, {name: value})


def test_failed_step_gets_no_registry_hint() -> None:
    log = 'Error: 401 Unauthorized\nError: building at STEP "RUN login || echo unauthorized": exit status 1\n'
    assert not dockerfile.failure_hint(log)


def test_results_of_interleaved_stages_are_not_taken_for_the_last_stage() -> None:
    log = """\
[2/3] STEP 2/3: COPY --from=base /a .
[1/3] STEP 2/2: ADD root.tar /
--> 111111111111
[3/3] STEP 1/4: FROM scratch
[3/3] STEP 2/4: WORKDIR /srv
--> aaaaaaaaaaaa
[3/3] STEP 3/4: COPY --from=build /greeting .
--> 222222222222
[2/3] STEP 3/3: RUN make
--> 333333333333
--> bbbbbbbbbbbb
[3/3] STEP 4/4: COPY server /server
--> cccccccccccc
"""
    assert list(filter(None, map(LastStageTracker().parse, log.splitlines()))) == ["a" * 12, "c" * 12]
    assert list(map(LastStageTracker().parse, ["STEP 2/2: RUN make", "--> " + "d" * 12])) == ["", "d" * 12]


SECRET_RUN = "RUN --mount=type=secret,id=K.K.sh,mode=0444"
SECRET_PRELUDE = "{ . /run/secrets/K.K.sh; } 2>/dev/null; "


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("RUN --network=none a", "RUN --network=none a"),
        ("RUN --mount=type=secret,id=unset,required=false a", "RUN a"),
        ("RUN --mount=type=secret,dst=/x/my-key,required a", "RUN --mount=type=secret,target=/x/my-key,id=my-key a"),
        ("RUN --mount=type=secret,env=K <<E\na\nE", f"{SECRET_RUN} <<E\n{SECRET_PRELUDE}\na\nE"),
        ('RUN --mount=type=secret,env=K [ "a" = "b" ]', f'{SECRET_RUN} {SECRET_PRELUDE}[ "a" = "b" ]'),
        ("RUN --mount=type=secret,env=K true", f"{SECRET_RUN} {SECRET_PRELUDE}true"),
        ("COPY --chown=a --chmod=+w a b", "COPY --chown=a --from=chmod-2b77 a b"),
        ("COPY --chmod=+w <<E a\nE", "COPY --chmod=666 <<E a\nE"),
        ("# a \\\nLABEL <<E\nADD --link a \\\n\n# b\n c", "# a \\\nLABEL <<E\nADD a  c"),
    ],
)
def test_each_form_of_an_instruction_keeps_its_meaning(text: str, expected: str) -> None:
    assert translate(text, {"K": "1", "MY_KEY": ""}).text == f"{expected}\n"


def test_secret_can_be_both_a_file_and_a_variable() -> None:
    result = translate("RUN --mount=type=secret,id=k,target=/a,env=V a", {"k": "exact", "K": "other"})
    assert result.secrets == {"k": "exact", "k.V.sh": "export V=exact\n"}


def test_indented_marker_ends_a_heredoc_only_after_a_dash() -> None:
    assert [step.heredocs for step in parse("RUN <<A\n\tA\nA\nRUN <<-A\n\tA\nUSER a")] == ["\tA\nA\n", "\tA\n", ""]


def test_add_with_a_relative_mode_is_refused_with_an_octal_one() -> None:
    with pytest.raises(BuildError) as caught:
        translate("ADD --chmod=g+w a b", {})
    assert "--chmod=775" in caught.value.hint


def test_image_names_use_only_the_arguments_before_the_first_stage() -> None:
    names: list[str] = []
    text = "ARG TARGETOS A=1 B=$A\nFROM a:${A:+$TARGETOS}${C:+no} AS x\nARG B=2\nFROM X\nFROM\nFROM b:${B:-no}"
    replace_images(text, {}, names.append)
    assert names == ["a:linux", "b:1"]


def test_only_the_first_result_of_a_step_after_from_is_certain() -> None:
    result = "--> " + "a" * 12
    lines = [result, "STEP 1/2: FROM a", result, "STEP 2/2: RUN a", result, result]
    assert list(map(LastStageTracker().parse, lines)) == ["", "", "", "", "a" * 12, ""]
