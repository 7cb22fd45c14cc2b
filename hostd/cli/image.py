"""`hostd image`: manage the images in this host's image store."""

from __future__ import annotations

import getpass
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import click

from discovery.kit.cli import CliGroup
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound, Unauthorized, Unavailable
from hostd.cli.options import SETTINGS_EPILOG, always_json_option, hidden_setting_options, json_option
from hostd.cli.output import format_mib, print_json, print_list
from hostd.cli.target import SLOW_TIMEOUT_S, DaemonTarget, image_path
from hostd.config import HostdConfig
from hostd.types.images import HostImage, PruneResult

_replace_option = click.option("--replace", is_flag=True, help="Replace an existing image with the same name.")
_insecure_option = click.option(
    "--insecure", is_flag=True, help="Allow plain HTTP and any certificate. A login then works only on this host."
)


@click.group("image", cls=CliGroup, aliases={"ls": "list", "rm": "remove"}, example="hostd image list")
def image_group() -> None:
    """Manage images."""


@image_group.command("list", example="hostd image list")
@json_option
@click.pass_obj
def list_images(target: DaemonTarget, as_json: bool) -> None:
    """List images (alias: ls)."""
    images = target.client().request("GET", "/images", into=list[HostImage])
    rows = [
        (
            image.name,
            image.digest.removeprefix("sha256:")[:12],
            str(len(image.layers)),
            format_mib(sum(layer.size_bytes for layer in image.layers)),
        )
        for image in images
    ]
    print_list(images, ("NAME", "DIGEST", "LAYERS", "SIZE"), rows, as_json=as_json)


@image_group.command("inspect", example="hostd image inspect base")
@click.argument("name")
@always_json_option
@click.pass_obj
def inspect_image(target: DaemonTarget, name: str) -> None:
    """Print an image's layers and configuration as JSON."""
    print_json(target.client().request("GET", image_path(name), into=HostImage))


@image_group.command("build", example="hostd image build", epilog=SETTINGS_EPILOG)
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--fresh", is_flag=True, help="Use the newest packages in the Debian archive.")
@hidden_setting_options
@click.pass_obj
def build_images(target: DaemonTarget, /, names: Sequence[str], fresh: bool, **settings: str | None) -> None:
    """Build the platform's images.

    Without arguments, builds those that every node needs. The on-demand images (mariadb, postgres, restic and valkey)
    are built only when named, on top of this node's base image.
    """
    from rootfs.build.images import build_images
    from rootfs.errors import RootfsError

    config = target.local_config(settings)
    try:
        images = build_images(
            config.images_dir,
            config.cache_dir,
            names=list(names) or None,
            progress=lambda text: print(text, flush=True),
            suite=config.image_suite,
            mirror=config.image_mirror,
            ignore_cache=fresh,
        )
    except RootfsError as error:
        raise Invalid(str(error), hint=error.hint) from error
    for image in images:
        print(f"{image.name} {image.digest}")


@image_group.command("preload", example="hostd image preload /var/tmp/release", epilog=SETTINGS_EPILOG)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option("--unpack", is_flag=True, help="Also unpack the platform's images, unless hostd has already run here.")
@hidden_setting_options
@click.pass_obj
def preload_layers(target: DaemonTarget, /, directory: Path, unpack: bool, **settings: str | None) -> None:
    """Store the layers of an unpacked release file.

    The installer runs this for you.
    """
    import asyncio

    from rootfs.oci.store import ImageStore
    from rootfs.prebuilt import read_manifest, store_layers

    if read_manifest(directory) is None:
        raise NotFound(f"{directory} is not an unpacked release", hint="unpack one with `sh FILE --unpack-to DIR`")
    config = target.local_config(settings)
    with _translate_errors():
        store_layers(directory, ImageStore(config.images_dir))
        if unpack and not (config.state_dir / "hostd.lock").exists():  # Only one process may own the layer cache.
            asyncio.run(_unpack_platform_layers(directory, config))


async def _unpack_platform_layers(release_dir: Path, config: HostdConfig) -> None:
    from rootfs.layers.cache import LayerCache
    from rootfs.oci.store import ImageStore
    from rootfs.prebuilt import read_manifest
    from rootfs.types import PLATFORM_IMAGES

    async def get_blob(digest: str) -> Path:
        return ImageStore(config.images_dir).blob(digest)

    manifest = read_manifest(release_dir)
    config.state_dir.chmod(0o700)  # The layers contain setuid programs.
    with closing(LayerCache(config.state_dir / "layers")) as cache:
        cache.open()
        for name, layer in manifest.layers.items() if manifest else ():
            if name.partition("/")[0] in PLATFORM_IMAGES:
                print(f"unpacking {name}", flush=True)
                await cache.ensure(layer.digest, partial(get_blob, layer.digest))


@image_group.command("import", example="hostd image import app.tar --name app", epilog=SETTINGS_EPILOG)
@click.argument(
    "path",
    type=click.Path(path_type=Path, readable=False),
    help="An OCI archive, an OCI layout directory, or the output of `docker save`.",
)
@click.option("--name", default="", metavar="NAME", help="Local name of the image.  [default: its name in the archive]")
@_replace_option
@hidden_setting_options
@click.pass_obj
def import_images(target: DaemonTarget, /, path: Path, name: str, replace: bool, **settings: str | None) -> None:
    """Import images from an archive or a directory."""
    from rootfs.oci.importer import import_images
    from rootfs.oci.store import ImageStore

    store = ImageStore(target.local_config(settings).images_dir)
    with _translate_errors():
        images = import_images(store, path, name=name, may_replace=replace, progress=_print_progress)
    for image in images:
        print(f"{image.name} {image.digest}")


@image_group.command("pull", example="hostd image pull registry.example.com/app:1.2", epilog=SETTINGS_EPILOG)
@click.argument("image_ref", metavar="[REGISTRY/]NAME[:TAG|@DIGEST]")
@click.option("--name", default="", metavar="NAME", help="Local name of the image.  [default: NAME-TAG]")
@_replace_option
@_insecure_option
@hidden_setting_options
@click.pass_obj
def pull_image(
    target: DaemonTarget, /, image_ref: str, name: str, replace: bool, insecure: bool, **settings: str | None
) -> None:
    """Pull an image from a registry."""
    from rootfs.oci.credentials import CredentialsFile
    from rootfs.oci.pull import pull
    from rootfs.oci.reference import is_loopback, parse
    from rootfs.oci.store import ImageStore

    config = target.local_config(settings)
    with _translate_errors():
        reference = parse(image_ref, config.default_registry)
        if insecure and not (reference.has_explicit_registry or is_loopback(reference.registry)):
            hint = "name the registry: REGISTRY/NAME:TAG"
            raise Invalid(f"--insecure does not apply to the default registry {reference.registry}", hint=hint)
        image = pull(
            ImageStore(config.images_dir),
            reference,
            name=name,
            credentials=CredentialsFile(config.registry_credentials).get(reference.registry),
            is_insecure=insecure,
            may_replace=replace,
            progress=_print_progress,
        )
    print(f"{image.name} {image.digest}")


@image_group.command("login", example="hostd image login registry.example.com -u alice", epilog=SETTINGS_EPILOG)
@click.argument("registry")
@click.option("-u", "--user", required=True, metavar="USER", help="User name at the registry.")
@click.option("--password-stdin", is_flag=True, help="Read the password from standard input instead of prompting.")
@_insecure_option
@hidden_setting_options
@click.pass_obj
def login(
    target: DaemonTarget, /, registry: str, user: str, password_stdin: bool, insecure: bool, **settings: str | None
) -> None:
    """Verify and store the credentials for a registry."""
    from rootfs.oci.credentials import CredentialsFile, RegistryCredentials
    from rootfs.oci.pull import check_login

    config = target.local_config(settings)
    password = sys.stdin.readline().rstrip("\n") if password_stdin else getpass.getpass("Password: ")
    credentials = RegistryCredentials(user, password)
    with _translate_errors():
        check_login(registry, credentials, is_insecure=insecure)
        CredentialsFile(config.registry_credentials).set(registry, credentials)
    print(f"logged in to {registry} as {user}")


@image_group.command("logout", example="hostd image logout registry.example.com", epilog=SETTINGS_EPILOG)
@click.argument("registry")
@hidden_setting_options
@click.pass_obj
def logout(target: DaemonTarget, /, registry: str, **settings: str | None) -> None:
    """Delete the stored credentials for a registry."""
    from rootfs.oci.credentials import CredentialsFile

    with _translate_errors():
        if not CredentialsFile(target.local_config(settings).registry_credentials).remove(registry):
            raise NotFound(f"not logged in to {registry}")
    print(f"logged out of {registry}")


@image_group.command("remove", example="hostd image remove app")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.pass_obj
def remove_images(target: DaemonTarget, names: Sequence[str]) -> None:
    """Remove images that no job uses."""
    client = target.client(SLOW_TIMEOUT_S)
    for name in names:
        client.request("DELETE", image_path(name))
        print(f"{name} removed")


@image_group.command("prune", example="hostd image prune")
@json_option
@click.pass_obj
def prune_images(target: DaemonTarget, as_json: bool) -> None:
    """Remove unused layers and the temporary files of pulls."""
    result = target.client(SLOW_TIMEOUT_S).request("POST", "/images/prune", into=PruneResult)
    if as_json:
        print_json(result)
    else:
        print(f"{format_mib(result.freed_bytes)} freed, {result.layer_count} layers removed")


def _print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Convert the errors of `rootfs` to `ServiceError`s, which have exit statuses."""
    from rootfs import errors

    try:
        yield
    except errors.ImageExists as error:
        raise AlreadyExists(str(error), hint=error.hint) from error
    except (errors.ImageMissing, errors.BlobMissing) as error:
        raise NotFound(str(error), hint=error.hint) from error
    except errors.AccessDenied as error:
        raise Unauthorized(str(error), hint=error.hint) from error
    except errors.StoreBusy as error:
        raise Conflict(str(error), hint=error.hint) from error
    except (errors.FetchFailed, errors.OutOfSpace) as error:
        raise Unavailable(str(error), hint=error.hint) from error
    except errors.RootfsError as error:
        raise Invalid(str(error), hint=error.hint) from error
    except PermissionError as error:
        raise Unauthorized(f"only root can change images: {error}", hint="try again with sudo") from error
