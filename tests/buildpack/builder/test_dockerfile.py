"""The parts of a Dockerfile build that need no buildah. tests/dockerfiles compares whole builds with Docker."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from buildpack.builder import context, suggestions
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker import advice, arguments, base_images, build_context, syntax, translation
from controller.model.builds import PUBLIC_VARIABLE


@pytest.fixture
def context_dir(tmp_path: Path) -> Path:
    (tmp_path / "context").mkdir()
    return tmp_path / "context"


def translate(steps: str, variables: dict[str, str], context_dir: Path) -> translation.TranslatedDockerfile:
    dockerfile = syntax.read(f"FROM a\n{steps}", variables)
    target = dockerfile.target_stage("")
    arguments.declare_implicit(dockerfile.needed_stages(target), variables, context_dir)
    return translation.translate(dockerfile, target, variables, context_dir)


def text_of(translated: translation.TranslatedDockerfile) -> str:
    """Return the steps of all stages, with a bare FROM between two stages."""
    return "FROM\n".join("".join(step.text for step in steps) for steps in translated.steps_by_stage.values())


def create_files(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_dockerfile_gets_only_declared_listed_and_public_variables(context_dir: Path) -> None:
    steps = 'arg A\nARG B="1 F" \\\n C\nRUN --mount=type=secret,id=D --mount=id=e,type=secret cat $F\n# ARG F\n'
    variables = dict.fromkeys([*"ACDEFG", "VITE_URL", "VITE", "MY_PUBLIC_KEY"], "value") | {"DOCKERFILE_ARGS": "G,H"}
    result = translate(steps, variables, context_dir)
    assert set(result.arguments) == {"A", "C", "G", "VITE_URL"}
    assert set(result.secrets) == {"D", "e"}
    assert "value" not in text_of(result)


def test_builder_and_controller_agree_on_public_variables() -> None:
    assert arguments.PUBLIC_VARIABLE == PUBLIC_VARIABLE


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("COPY lock /\nRUN install\nCOPY . /\nRUN build\n", "COPY lock /\nRUN install\nCOPY . /\n@\nRUN build\n"),
        ("RUN install\nRUN --mount=type=bind build\n", "RUN install\n@\nRUN --mount=type=bind build\n"),
        ("RUN install\nRUN echo $SOURCE_COMMIT\n", "RUN install\n@\nRUN echo $SOURCE_COMMIT\n"),
        ("COPY lock README.md /\nRUN install\nCOPY src /\n", "COPY lock README.md /\nRUN install\nCOPY src /\n"),
        ("COPY src /\nFROM b\nCOPY --from=0 / /\nRUN build\n", "COPY src /\nFROM\nCOPY --from=0 / /\n@\nRUN build\n"),
        ("COPY . /\nRUN install\nARG SOURCE_COMMIT\n", "COPY . /\nRUN install\n@\n"),
    ],
)
def test_commit_is_declared_as_late_as_possible(context_dir: Path, steps: str, expected: str) -> None:
    create_files(context_dir, {"lock": "", "README.md": "SOURCE_COMMIT", "src/build.js": "process.env.SOURCE_COMMIT"})
    text = text_of(translate(steps, {"SOURCE_COMMIT": "abc"}, context_dir))
    assert text == expected.replace("@", "ARG SOURCE_COMMIT")


@pytest.mark.parametrize(
    "steps",
    [
        "RUN a \\\n# comment\n\n  COPY --link\n",
        "RUN cat <<-A <<'B'\nCOPY --link a b\nA\nCOPY --link a b\nB\n",
        "COPY --chmod=$MODE a b\nCOPY --chmod=0644 a b\nRUN --mount=type=cache,target=/a b\n",
        "WORKDIR /a\nARG V\nRUN echo $V\n",
    ],
)
def test_supported_syntax_is_unchanged(context_dir: Path, steps: str) -> None:
    assert text_of(translate(steps, {}, context_dir)) == steps


@pytest.mark.parametrize("command", ["printenv KEY", '["printenv", "KEY"]', "<<E\nprintenv KEY\nE"])
def test_secret_variable_keeps_its_bytes_and_is_not_traced(context_dir: Path, command: str) -> None:
    value = "it's $(sesame)\n\n"
    result = translate(f"RUN --mount=type=secret,env=KEY {command}", {"KEY": value}, context_dir)
    create_files(context_dir, result.secrets)
    run = result.steps_by_stage[0][-1]
    words = run.json_arguments() or ["sh", "-xc", run.heredocs[0].body if run.heredocs else run.arguments]
    words = [word.replace("/run/secrets", str(context_dir)) for word in words]
    process = subprocess.run(words, capture_output=True, text=True, check=True)
    assert process.stdout == f"{value}\n"
    assert "sesame" not in process.stderr + text_of(result)


def test_secret_can_be_both_a_file_and_a_variable(context_dir: Path) -> None:
    result = translate("RUN --mount=type=secret,id=k,target=/a,env=V a", {"k": "exact", "K": "other"}, context_dir)
    assert result.secrets == {"k": "exact", "k.V.sh": "export V=exact\n"}


def test_secret_without_an_id_is_named_after_its_target(context_dir: Path) -> None:
    result = translate("RUN --mount=type=secret,dst=/x/my-key,required a", {"MY_KEY": ""}, context_dir)
    assert result.secrets == {"my-key": ""}


@pytest.mark.parametrize(
    ("steps", "message"),
    [
        ("RUN --mount=type=secret,id=key,required a", "requires the secret key"),
        ("RUN --mount=type=secret,env=a;b a", "not a valid variable name"),
        ("COPY --chmod=--help a b", "not a valid mode"),
        ("ADD --chmod=g+w a b", "Cannot build ADD"),
    ],
)
def test_untranslatable_syntax_is_refused(context_dir: Path, steps: str, message: str) -> None:
    with pytest.raises(BuildError, match=message):
        translate(steps, {}, context_dir)


def test_long_banner_of_comments_is_no_directive() -> None:
    banner = f"# {'=' * 60}\n" * 50
    assert [step.line for step in syntax.parse(f"{banner}RUN a \\\n b") if step.keyword] == ["RUN a  b"]


def test_link_cannot_make_the_builder_read_its_own_variables(tmp_path: Path) -> None:
    (tmp_path / ".dockerignore").symlink_to("/proc/self/environ")
    assert context.read_optional(tmp_path / ".dockerignore") == ""


def test_indented_marker_ends_a_heredoc_only_after_a_dash() -> None:
    steps = syntax.parse("RUN <<A\n\tA\nA\nRUN <<-A\n\tA\nUSER a")
    assert [[heredoc.body for heredoc in step.heredocs] for step in steps] == [["\tA\n"], [""], []]


@pytest.mark.parametrize(
    ("variable", "value"),
    [("DOCKERFILE_PATH", "link/passwd"), ("DOCKERFILE_PATH", "api"), ("DOCKERFILE_CONTEXT", "..")],
)
def test_dockerfile_and_context_stay_in_the_app(tmp_path: Path, variable: str, value: str) -> None:
    create_files(tmp_path, {"api/Dockerfile": ""})
    (tmp_path / "link").symlink_to("/etc")
    with pytest.raises(BuildError, match=variable):
        build_context.locate(tmp_path, "", {variable: value})


@pytest.mark.parametrize(
    ("subdirectory", "steps", "expected"),
    [
        ("", "COPY . .", "."),
        ("", "COPY package.json .", "."),
        ("", "COPY package.json server.js ./", "apps/api"),
        ("", "RUN --mount=source=server.js,target=/a b", "apps/api"),
        ("", "COPY api/server.js .", "apps"),
        ("apps/api", "COPY . .", "apps/api"),
        ("apps/api", "COPY package*.json yarn.loc[k] ./", "apps/api"),
        ("apps/api", "COPY --from=a yarn.lock .", "apps/api"),
        ("apps/api", "COPY package.json /yarn.lock ./", "."),
        ("", "COPY server.* .", "apps/api"),
        ("apps/api", "COPY yarn.lock* /tmp/\nCOPY . .", "apps/api"),
        ("apps/api", "COPY package.json yarn.lock* ./", "apps/api"),
        ("apps/api", "COPY yarn.lock .\nFROM b\nCOPY . .", "apps/api"),
    ],
)
def test_context_is_the_directory_with_the_copied_files(
    tmp_path: Path, subdirectory: str, steps: str, expected: str
) -> None:
    files = ("package.json", "yarn.lock", "apps/api/package.json", "apps/api/server.js")
    create_files(tmp_path, dict.fromkeys(files, "") | {"apps/api/Dockerfile": f"FROM a\n{steps}"})
    variables = {} if subdirectory else {"DOCKERFILE_PATH": "apps/api/Dockerfile"}
    assert build_context.locate(tmp_path / subdirectory, subdirectory, variables).context_dir == tmp_path / expected


def test_context_is_never_above_the_repository(tmp_path: Path) -> None:
    create_files(tmp_path, {"outside": "", "repository/api/Dockerfile": "FROM a\nCOPY outside ../../outside /"})
    app = tmp_path / "repository/api"
    assert build_context.locate(app, "api", {}).context_dir == app


def test_member_of_a_workspace_that_copies_everything_is_built_from_the_root(tmp_path: Path) -> None:
    files = {"package.json": '{"workspaces": ["*"]}', "yarn.lock": "", "api/package.json": "{}"}
    create_files(tmp_path, files | {"api/Dockerfile": "FROM a\nCOPY . ."})
    assert suggestions.in_subdirectories(tmp_path, "")[0].endswith("DOCKERFILE_PATH=api/Dockerfile")


def test_failed_step_gets_no_registry_hint() -> None:
    log = 'Error: 401 Unauthorized\nError: building at STEP "RUN login || echo unauthorized": exit status 1\n'
    assert not advice.explain_failure(log, (), {}).hint


def test_only_variables_in_the_failed_step_are_named() -> None:
    log = (
        'STEP 1/2: RUN a\nOLD\nSTEP 2/2: RUN b\nKEY_ID, TOKEN missing\nError: building at STEP "RUN b": exit status 1\n'
    )
    error = advice.explain_failure(log, {"OLD", "KEY", "TOKEN"}, {"DOCKERFILE_ARGS": "LISTED"})
    assert error.hint.endswith("flynn env set DOCKERFILE_ARGS='LISTED TOKEN'")


def test_image_names_use_only_the_arguments_before_the_first_stage() -> None:
    text = "ARG TARGETOS A=1 B=$A\nFROM a:${A:+$TARGETOS}${C:+no} AS x\nARG B=2\nFROM X\nFROM\nFROM b:${B:-no}"
    dockerfile = syntax.read(text, {})
    assert base_images.image_names(dockerfile, dockerfile.stages) == {"a:linux", "", "b:1"}


def test_images_of_a_dockerfile_are_told_apart_from_its_stages() -> None:
    text = (
        'ARG HOST="a.test" TAG=1\nFROM --platform=linux/amd64 ${HOST}/${NAME:-base}:$TAG AS Build\nARG TAG=3\n'
        "FROM build\nFROM scratch\nCOPY --from=0 a b\nCOPY --from=tool a b\n"
        "RUN --mount=type=bind,from=$HOST/mounted,target=/x <<EOF\nFROM text\nEOF\nFROM\tlate AS late\n"
    )
    dockerfile = syntax.read(text, {"TAG": "2"})
    assert base_images.image_names(dockerfile, dockerfile.stages) == {"a.test/base:2", "tool", "a.test/mounted", "late"}


@pytest.mark.parametrize(
    ("word", "expected"),
    [
        ('"$V"-${V}$UNSET', "1.2.3-1.2.3"),
        ("${V:-a} ${UNSET:-${V}} ${UNSET-a}", "1.2.3 1.2.3 a"),
        ("${V:+a} ${UNSET:+a} ${V:?message}", "a  1.2.3"),
        ("${V#*.} ${V##*.} ${V#x}", "2.3 3 1.2.3"),
        ("${V%.*} ${V%%.*} ${V%x}", "1.2 1 1.2.3"),
        ("${V/./-} ${V//./-} ${V/.?/} ${V/2*/x}", "1-2.3 1-2-3 1.3 1.x"),
    ],
)
def test_variables_are_expanded_with_dockers_operators(word: str, expected: str) -> None:
    assert syntax.expand(word, {"V": "1.2.3"}) == expected


def test_missing_required_argument_is_named() -> None:
    with pytest.raises(BuildError, match="requires the argument TAG"):
        syntax.expand("base:${TAG:?message}", {})


def test_dockerfile_of_a_compose_service_can_come_from_a_variable(tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text("FROM other")
    variables = {"DOCKERFILE_PATH": "../Dockerfile", "DOCKERFILE_COMPOSE_TEXT": "\ufeffFROM base\r\n"}
    location = build_context.locate(tmp_path, "", variables)
    assert (location.read_text(), location.context_dir) == ("FROM base\n", tmp_path)
