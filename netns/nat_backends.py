"""Select and open the NAT backend for this host."""

from __future__ import annotations

import subprocess
from typing import Literal

from netns import nat_legacy, nat_nft
from netns.errors import KernelError, NatUnavailable
from netns.nat import Nat, NatBackend, NatConfig


def open_nat(config: NatConfig, backend: Literal["auto", "nft", "legacy"] = "auto") -> Nat:
    """Open a NAT backend without changing any rule.

    `auto` selects legacy if the host's `iptables` is the legacy variant and python-iptables is installed, and nft
    otherwise.

    Raises:
        NatUnavailable: The backend does not work, or the other backend has rules with the same name. Two active
            rulesets would translate every packet twice.
    """
    backend_name = backend if backend != "auto" else _detect_backend()
    try:
        if backend_name == "legacy":
            if nat_nft.is_active(config.name):
                raise NatUnavailable(f"nftables table ip {config.name} is active: remove it, or set nat_backend to nft")
            return nat_legacy.LegacyNat(config)
        if nat_legacy.is_active(config.name):
            raise NatUnavailable(
                f"legacy iptables chains {config.name.upper()}-* are active: remove them, or set nat_backend to legacy"
            )
        return nat_nft.NftNat(config)
    except KernelError as error:
        raise NatUnavailable(f"NAT backend {backend_name} does not work on this host: {error}") from error


def _detect_backend() -> NatBackend:
    return "legacy" if _iptables_variant() == "legacy" and nat_legacy.is_installed() else "nft"


def _iptables_variant() -> str:
    """Return the variant that `iptables --version` reports (`legacy` or `nf_tables`), or "" without iptables."""
    try:
        version = subprocess.run(
            ["iptables", "--version"], capture_output=True, text=True, timeout=10, check=False
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return version.partition("(")[2].partition(")")[0]
