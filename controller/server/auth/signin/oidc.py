"""OpenID Connect's authorization code flow with PKCE, through Authlib. Only a worker process imports this."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from authlib.common.errors import AuthlibBaseError
from authlib.integrations.base_client import FrameworkIntegration, OAuth2Mixin, OpenIDMixin
from authlib.integrations.requests_client import OAuth2Session

from controller.model.errors import SigninFailed
from controller.model.signin import OidcIdentity, OidcProvider
from discovery.wire.errors import Invalid, Unavailable

REQUEST_TIMEOUT_S = 7
_HINT = "root can check the settings with `hostd signin oidc`"


class _RelyingParty(OAuth2Mixin[Any], OpenIDMixin):
    client_cls = OAuth2Session


@contextmanager
def _connect(provider: OidcProvider) -> Iterator[_RelyingParty]:
    """Yield a client that has loaded the provider's metadata, and translate its errors."""
    with tempfile.NamedTemporaryFile("w") as ca_file:
        ca_file.write(provider.ca_pem)
        ca_file.flush()
        client = _RelyingParty(
            FrameworkIntegration("oidc"),
            client_id=provider.client_id,
            client_secret=provider.client_secret,
            issuer=provider.issuer,
            server_metadata_url=provider.issuer.rstrip("/") + "/.well-known/openid-configuration",
            client_kwargs={
                "scope": "openid",
                "code_challenge_method": "S256",
                "default_timeout": REQUEST_TIMEOUT_S,
                "verify": ca_file.name if provider.ca_pem else True,
            },
        )
        try:
            metadata = client.load_server_metadata()
            for name in ("authorization_endpoint", "token_endpoint", "jwks_uri"):
                if not str(metadata.get(name)).startswith("https://"):
                    raise Invalid(f"the {name} of {provider.issuer} is not an https:// URL", hint=_HINT)
            yield client
        except AuthlibBaseError as error:
            raise SigninFailed(f"sign-in with {provider.name} failed: {str(error)[:200]}", hint=_HINT) from None
        except MemoryError:  # See `worker.DATA_MAX_BYTES`.
            raise Unavailable(f"a request to {provider.issuer} failed: the response is too large", hint=_HINT) from None
        except OSError as error:  # This includes every error of `requests`.
            raise Unavailable(f"a request to {provider.issuer} failed: {str(error)[:400]}", hint=_HINT) from None


def start(provider: OidcProvider, redirect_uri: str) -> dict[str, str]:
    """Return `url`, and the random `state`, `nonce` and `code_verifier`. Raises `SigninFailed` or `Unavailable`."""
    with _connect(provider) as client:
        return client.create_authorization_url(redirect_uri)


def finish(provider: OidcProvider, redirect_uri: str, code: str, request: dict[str, str]) -> OidcIdentity:
    """Redeem a code and validate the ID token. `request` is from `start`. Raises `SigninFailed` or `Unavailable`."""
    with _connect(provider) as client:
        token = client.fetch_access_token(redirect_uri, code=code, code_verifier=request["code_verifier"])
        claims = client.parse_id_token(token, request["nonce"])
    if not claims or not claims["sub"]:
        raise SigninFailed(f"{provider.name} returned no ID token", hint=_HINT)
    return OidcIdentity(issuer=provider.issuer, subject=str(claims["sub"]))
