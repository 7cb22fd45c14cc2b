"""Finds out which backend of `nat` this machine needs, and opens it. Called by `hostd.runtime.network.manager`."""

from __future__ import annotations

import subprocess
from typing import Literal

from netns import nat_legacy, nat_nft
from netns.errors import KernelError, NatUnavailable
from netns.nat import Backend, Nat, NatConfig


def open_nat(config: NatConfig, backend: Literal["auto", "nft", "legacy"] = "auto") -> Nat:
    """Choose the backend and open it, without changing a rule. Raises `NatUnavailable`.

    `auto` takes legacy where the machine's `iptables` is the legacy one and python-iptables is installed, else nft.
    Both at once would translate every packet twice, so a backend is refused while the other has rules of our name.
    """
    chosen = backend if backend != "auto" else _probe()
    try:
        if chosen == "legacy":
            if nat_nft.is_live(config.name):
                raise NatUnavailable(f"nftables table ip {config.name} is live: remove it, or choose backend nft")
            return nat_legacy.LegacyNat(config)
        if nat_legacy.is_live(config.name):
            raise NatUnavailable(
                f"legacy iptables chains {config.name.upper()}-* are live: remove them, or choose backend legacy"
            )
        return nat_nft.NftNat(config)
    except KernelError as error:
        raise NatUnavailable(f"NAT backend {chosen} does not work here: {error}") from error


def _probe() -> Backend:
    return "legacy" if _iptables_flavour() == "legacy" and nat_legacy.is_installed() else "nft"


def _iptables_flavour() -> str:
    """Return `legacy` or `nf_tables` as the machine's own iptables says, "" when it has none."""
    try:
        said = subprocess.run(["iptables", "--version"], capture_output=True, text=True, timeout=10, check=False).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return said.partition("(")[2].partition(")")[0]
