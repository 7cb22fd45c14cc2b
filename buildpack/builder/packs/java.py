"""Builds a Java app with Maven or Gradle, its own wrapper if it has one. Standard library, apt and these tools only.

Source: Heroku's buildpacks for Java and Gradle, for the names of variables and files.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import conda, debian, output
from buildpack.builder import context as contract

DEBIAN_VERSIONS = (21, 25)
JAVA = Path(".hostd/java")
"""Where an app has a Java that is not Debian's."""
_OLDEST_FOR_GRADLE_9 = 17
_GRADLE_FILES = ("build.gradle", "build.gradle.kts", "settings.gradle", "settings.gradle.kts")
_VERSION = re.compile(r"^\s*java\.runtime\.version\s*[=:]\s*(?:1\.)?(\d+)", re.MULTILINE)
_TOOLCHAIN = re.compile(r"^[^/\n]*(?:JavaLanguageVersion\.of|jvmToolchain)\((\d+)\)", re.MULTILINE)
_STAGE = re.compile(r"""\b(?:task|register|create|val)(?:<\w+>)?[ ("']+stage\b""")
_PROFILE = """\
export JAVA_HOME=%s
export PATH="$JAVA_HOME/bin:$PATH"
export JAVA_OPTS="${JAVA_OPTS:--XX:MaxRAMPercentage=70.0}"
"""


def detect(app: Path) -> str | None:
    """Take an app with a project of Maven or Gradle."""
    return "Java" if any((app / name).is_file() for name in ("pom.xml", *_GRADLE_FILES)) else None


def compile(shop: contract.Workshop) -> None:
    """Install Java and make the jar; the tests are not run."""
    version, home = _provide_java(shop, _version(shop.app))
    tool, command = ("Maven", _maven(shop)) if (shop.app / "pom.xml").is_file() else ("Gradle", _gradle(shop, version))
    output.step(f"Building with {tool} and Java {version}")
    hint = "its output is above; java.runtime.version=17 in system.properties chooses another Java"
    shop.for_tools(
        JAVA_HOME=str(home),
        PATH=f"{home}/bin:{shop.environment['PATH']}",
        # Java takes its home from /etc/passwd, and Maven keeps its downloads there.
        MAVEN_OPTS=f"-Duser.home={shop.cache} {shop.app_environment.get('MAVEN_OPTS', '')}",
        MAVEN_USER_HOME=str(shop.cache / ".m2"),
        GRADLE_USER_HOME=str(shop.cache / "gradle"),
    ).run(command, f"{tool} cannot build the app", hint)
    shop.write_profile("java", _PROFILE % shlex.quote(str(home)))


def release(app: Path) -> Mapping[str, str]:
    """Run the jar that can be run, if there is one; of several the one that has its dependencies in it."""
    made = [*app.glob("target/*.jar"), *app.glob("build/libs/*.jar"), *app.glob("app/build/libs/*.jar")]
    whole = [jar for jar in made if jar.stem.endswith(("-all", "-with-dependencies"))]
    made = whole or [jar for jar in made if not jar.name.startswith("original-")]
    jars = [shlex.quote(str(jar.relative_to(app))) for jar in made if _runs(jar)]
    return {"web": f"java -Dserver.port=$PORT $JAVA_OPTS -jar {jars[0]}"} if len(jars) == 1 else {}


def _version(app: Path) -> int:
    """Return the Java that `system.properties` asks for, else the toolchain of a Gradle project, else Debian's."""
    project = _read(app, *_GRADLE_FILES, *(f"app/{name}" for name in _GRADLE_FILES))  # as `gradle init` has it
    found = _VERSION.search(_read(app, "system.properties")) or _TOOLCHAIN.search(project)
    return int(found[1]) if found else DEBIAN_VERSIONS[0]


def _read(app: Path, *names: str) -> str:
    return "\n".join(contract.text_of(app / name) for name in names)


def _provide_java(shop: contract.Workshop, version: int) -> tuple[int, Path]:
    """Install that Java or the next one there is, for the running app as well; return which, and its `JAVA_HOME`."""
    if version not in DEBIAN_VERSIONS:
        versions = [str(each) for each in range(version, version + 6)]  # each runs what was written for an older one
        conda.install("openjdk", versions, shop.app / JAVA, shop)
        record = next((shop.app / JAVA).glob("conda-meta/openjdk-[0-9]*"))  # openjdk-17.0.15-BUILD.json
        return int(re.findall(r"\d+", record.name)[0]), (shop.app / JAVA / "bin/javac").resolve().parent.parent
    debian.install([f"openjdk-{version}-jre-headless"], shop, is_for_running=True)
    debian.install([f"openjdk-{version}-jdk-headless"], shop)
    return version, next(Path("/usr/lib/jvm").glob(f"java-{version}-openjdk-*"))


def _maven(shop: contract.Workshop) -> list[str]:
    """Install Maven unless the app has its wrapper; return the command that builds."""
    program = ["sh", "./mvnw"]
    if not (shop.app / "mvnw").is_file():
        debian.install(["maven"], shop)
        program = ["mvn"]
    options = shlex.split(shop.app_environment.get("MAVEN_CUSTOM_OPTS", "-DskipTests"))
    goals = shlex.split(shop.app_environment.get("MAVEN_CUSTOM_GOALS", "clean package"))
    return [*program, "-B", *options, *goals]


def _gradle(shop: contract.Workshop, java_version: int) -> list[str]:
    """Install Gradle unless the app has its wrapper (Debian's is from 2017); return the command that builds."""
    program = shop.app / "gradlew"
    if not program.is_file():
        home = Path(shop.environment["HOME"], "gradle")
        series = "9" if java_version >= _OLDEST_FOR_GRADLE_9 else "8"
        conda.install("gradle", [series], home, shop)
        program = home / "bin/gradle"
    usual = "stage" if _STAGE.search(_read(shop.app, *_GRADLE_FILES)) else "assemble"
    return ["bash", str(program), "--no-daemon", *shlex.split(shop.app_environment.get("GRADLE_TASK", usual))]


def _runs(jar: Path) -> bool:
    import zipfile  # late: builds of other languages import this module, too

    try:
        with zipfile.ZipFile(jar) as archive:
            return b"Main-Class:" in archive.read("META-INF/MANIFEST.MF")
    except (KeyError, zipfile.BadZipFile):
        return False
