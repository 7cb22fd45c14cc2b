"""Java buildpack: build with Maven or Gradle, using the app's wrapper script if it has one.

Variable and file names follow Heroku's Java and Gradle buildpacks.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context, debian, output, version_files
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.shared import RuntimeSpec

DEBIAN_VERSIONS = (21, 25)
JDK_DIR = Path(".hostd/java")
"""The app subdirectory for a JDK from conda-forge."""
_GRADLE_9_JAVA_VERSION_MIN = 17
_GRADLE_FILES = ("build.gradle", "build.gradle.kts", "settings.gradle", "settings.gradle.kts")
_VERSION_PROPERTY_PATTERN = re.compile(r"^\s*java\.runtime\.version\s*[=:]\s*(?:1\.)?(\d+)", re.MULTILINE)
_TOOLCHAIN_PATTERN = re.compile(r"^[^/\n]*(?:JavaLanguageVersion\.of|jvmToolchain)\((\d+)\)", re.MULTILINE)
_STAGE_TASK = re.compile(r"""\b(?:task|register|create|val)(?:<\w+>)?[ ("']+stage\b""")
_PROFILE_SCRIPT = """\
export JAVA_HOME=%s
export PATH="$JAVA_HOME/bin:$PATH"
export JAVA_OPTS="${JAVA_OPTS:--XX:MaxRAMPercentage=70.0}"
"""


def detect(app: Path) -> str | None:
    """Detect a Maven or Gradle project."""
    return "Java" if any((app / name).is_file() for name in ("pom.xml", *_GRADLE_FILES)) else None


def install_inputs(ctx: context.BuildContext) -> InstallInputs:
    """Return what the Java runtime depends on. The app's libraries are not in a layer, because its jar has them."""
    return InstallInputs(facts=[str(_requested_java_version(ctx.app))])


def compile(ctx: context.BuildContext) -> None:
    """Install Java and build the jar, without running tests."""
    requested_version = _requested_java_version(ctx.app)
    ctx.dependencies.install(lambda: _install_runtime(ctx, requested_version))
    version, home = _ensure_jdk(ctx, requested_version)
    version_files.warn_if_overridden(ctx.app, "java", str(requested_version))
    build_tool, command = (
        ("Maven", _maven_command(ctx)) if (ctx.app / "pom.xml").is_file() else ("Gradle", _gradle_command(ctx, version))
    )
    output.step(f"Building with {build_tool} and Java {version}")
    ctx.with_app_env(
        JAVA_HOME=str(home),
        PATH=f"{home}/bin:{ctx.environment['PATH']}",
        # Java reads user.home from /etc/passwd, and Maven stores its downloads there.
        MAVEN_OPTS=f"-Duser.home={ctx.cache} {ctx.app_environment.get('MAVEN_OPTS', '')}",
        MAVEN_USER_HOME=str(ctx.cache / ".m2"),
        GRADLE_USER_HOME=str(ctx.cache / "gradle"),
    ).run(command, f"{build_tool} failed to build the app")
    ctx.write_profile("java", _PROFILE_SCRIPT % shlex.quote(str(home)))


def release(app: Path) -> Mapping[str, str]:
    """Return a `web` process type if there is exactly one executable jar. Prefer jars that bundle dependencies."""
    candidates = [*app.glob("target/*.jar"), *app.glob("build/libs/*.jar"), *app.glob("app/build/libs/*.jar")]
    fat_jars = [jar for jar in candidates if jar.stem.endswith(("-all", "-with-dependencies"))]
    candidates = fat_jars or [jar for jar in candidates if not jar.name.startswith("original-")]
    jars = [shlex.quote(str(jar.relative_to(app))) for jar in candidates if _is_executable_jar(jar)]
    return {"web": f"java -Dserver.port=$PORT $JAVA_OPTS -jar {jars[0]}"} if len(jars) == 1 else {}


def _requested_java_version(app: Path) -> int:
    """Return the Java version of `system.properties`, the Gradle toolchain, a version file, or else the default."""
    # `gradle init` puts the build files in app/.
    project = _read_files(app, *_GRADLE_FILES, *(f"app/{name}" for name in _GRADLE_FILES))
    match = _VERSION_PROPERTY_PATTERN.search(_read_files(app, "system.properties")) or _TOOLCHAIN_PATTERN.search(
        project
    )
    return int(match[1] if match else version_files.pinned_number(app, "java") or DEBIAN_VERSIONS[0])


def _read_files(app: Path, *names: str) -> str:
    return "\n".join(context.read_optional(app / name) for name in names)


def _install_runtime(ctx: context.BuildContext, version: int) -> None:
    """Install this Java version, or the next available one."""
    if version in DEBIAN_VERSIONS:
        debian.install([f"openjdk-{version}-jre-headless"], ctx, is_for_runtime=True)
    else:
        versions = tuple(map(str, range(version, version + 6)))  # newer versions run older bytecode
        ctx.shared.add_to_app(RuntimeSpec("openjdk", versions), ctx.app, JDK_DIR)


def _ensure_jdk(ctx: context.BuildContext, version: int) -> tuple[int, Path]:
    """Add a compiler to the runtime if it has none. Return the installed version and its `JAVA_HOME`."""
    if version not in DEBIAN_VERSIONS:
        record = next((ctx.app / JDK_DIR).glob("conda-meta/openjdk-[0-9]*"))  # openjdk-17.0.15-BUILD.json
        return int(re.findall(r"\d+", record.name)[0]), (ctx.app / JDK_DIR / "bin/javac").resolve().parent.parent
    debian.install([f"openjdk-{version}-jdk-headless"], ctx)
    return version, next(Path("/usr/lib/jvm").glob(f"java-{version}-openjdk-*"))


def _maven_command(ctx: context.BuildContext) -> list[str]:
    """Return the Maven build command, installing Maven if the app has no wrapper."""
    program = ["sh", "./mvnw"]
    if not (ctx.app / "mvnw").is_file():
        debian.install(["maven"], ctx)
        program = ["mvn"]
    options = shlex.split(ctx.app_environment.get("MAVEN_CUSTOM_OPTS", "-DskipTests"))
    goals = shlex.split(ctx.app_environment.get("MAVEN_CUSTOM_GOALS", "clean package"))
    return [*program, "-B", *options, *goals]


def _gradle_command(ctx: context.BuildContext, java_version: int) -> list[str]:
    """Return the Gradle build command. Without a wrapper, install conda-forge's Gradle, as Debian's is from 2017."""
    program = ctx.app / "gradlew"
    if not program.is_file():
        series = "9" if java_version >= _GRADLE_9_JAVA_VERSION_MIN else "8"
        program = ctx.shared.require(RuntimeSpec("gradle", (series,))).prefix / "bin/gradle"
    default_task = "stage" if _STAGE_TASK.search(_read_files(ctx.app, *_GRADLE_FILES)) else "assemble"
    return ["bash", str(program), "--no-daemon", *shlex.split(ctx.app_environment.get("GRADLE_TASK", default_task))]


def _is_executable_jar(jar: Path) -> bool:
    import zipfile  # deferred, because detection imports this module for other languages too

    try:
        with zipfile.ZipFile(jar) as archive:
            return b"Main-Class:" in archive.read("META-INF/MANIFEST.MF")
    except (KeyError, zipfile.BadZipFile):
        return False
