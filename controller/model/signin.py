"""Requests, responses and stored records of sign-in. Times are seconds since the epoch."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from discovery.wire.limits import max_chars

OIDC_CALLBACK_PATH = "/signin/oidc/callback"
ShortText = Annotated[str, msgspec.Meta(max_length=256)]
LongText = Annotated[str, msgspec.Meta(max_length=16384)]
FIRST_ADMIN_SLOT = "first"


class SigninRecord(msgspec.Struct, frozen=True, kw_only=True):
    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"  # Most fields are secrets.


class Passkey(SigninRecord, frozen=True, kw_only=True):
    """A WebAuthn credential, which is valid only at `origin`. `id` is in base64url."""

    id: str
    name: str
    origin: str
    public_key: bytes
    sign_count: int
    created_at: float


class OidcIdentity(SigninRecord, frozen=True, kw_only=True):
    issuer: str
    subject: str


class UserCredentials(SigninRecord, frozen=True, kw_only=True):
    """What a user signs in with: either `oidc`, or a password and at least one second factor."""

    user_id: str
    password_hash: str = ""
    totp_secret: bytes = b""
    totp_step: int = 0
    """The time step of the last accepted code. Only later steps are accepted."""
    passkeys: tuple[Passkey, ...] = ()
    recovery_digests: tuple[str, ...] = ()
    oidc: OidcIdentity | None = None
    known_networks: tuple[str, ...] = ()
    """Where the user last signed in from. Failed attempts from elsewhere do not lock these out."""


class OidcProvider(SigninRecord, frozen=True, kw_only=True):
    name: str
    issuer: str
    client_id: str
    client_secret: str
    ca_pem: str = ""


class SigninMethods(SigninRecord, frozen=True, kw_only=True):
    """`oidc_name` is empty unless an OpenID Connect provider is configured."""

    oidc_name: str


class SetupLink(SigninRecord, frozen=True, kw_only=True):
    """A one-time link. Its token is the URL's fragment, which browsers send neither to servers nor in `Referer`."""

    url: str
    lifetime_s: int


class PasswordSignin(SigninRecord, frozen=True, kw_only=True):
    name: ShortText
    password: ShortText


class SecondFactorPrompt(SigninRecord, frozen=True, kw_only=True):
    ticket: str
    has_totp: bool
    has_passkey: bool


class CodeSignin(SigninRecord, frozen=True, kw_only=True):
    """`code` is a TOTP code or a recovery code."""

    ticket: ShortText
    code: ShortText


class PasskeyChallenge(SigninRecord, frozen=True, kw_only=True):
    """`options` is WebAuthn's `PublicKeyCredentialRequestOptionsJSON`."""

    ticket: str
    options: dict[str, Any]


class PasskeySignin(SigninRecord, frozen=True, kw_only=True):
    """`passkey` is the text of WebAuthn's `AuthenticationResponseJSON`."""

    ticket: ShortText
    passkey: LongText


class SignedIn(SigninRecord, frozen=True, kw_only=True):
    """A new session. `recovery_codes` is set only when a link was used to choose a password."""

    token: str
    user_name: str
    recovery_codes: tuple[str, ...] = ()


class LinkToken(SigninRecord, frozen=True, kw_only=True):
    link: ShortText


class FactorOffer(SigninRecord, frozen=True, kw_only=True):
    """What a client needs to add either kind of second factor. The first administrator has no `user_name` yet."""

    ticket: str
    user_name: str
    totp_secret: str
    totp_uri: str
    passkey_options: dict[str, Any]
    """WebAuthn's `PublicKeyCredentialCreationOptionsJSON`."""


class NewFactor(SigninRecord, frozen=True, kw_only=True):
    """The reply to a `FactorOffer`: a TOTP code, or the text of WebAuthn's `RegistrationResponseJSON`."""

    ticket: ShortText
    code: ShortText = ""
    passkey: LongText = ""
    passkey_name: Annotated[str, msgspec.Meta(max_length=64)] = ""


class AccountSetup(SigninRecord, frozen=True, kw_only=True):
    """Only the first administrator chooses a `name`."""

    link: ShortText
    name: ShortText = ""
    password: ShortText
    factor: NewFactor


class OidcStart(SigninRecord, frozen=True, kw_only=True):
    """With `link`, the identity at the provider becomes the only credential of the link's user."""

    origin: ShortText
    link: ShortText = ""


class OidcRedirect(SigninRecord, frozen=True, kw_only=True):
    """The browser must keep `ticket` in a cookie, which binds the provider's response to that browser."""

    url: str
    ticket: str


class OidcCallback(SigninRecord, frozen=True, kw_only=True):
    ticket: ShortText
    state: ShortText
    code: LongText


class CredentialSummary(SigninRecord, frozen=True, kw_only=True):
    has_password: bool
    has_totp: bool
    passkeys: tuple[Passkey, ...]
    recovery_code_count: int
    oidc_issuer: str
    is_recent_signin: bool
    session_id: str


class PasswordChange(SigninRecord, frozen=True, kw_only=True):
    current_password: ShortText
    password: ShortText


class RecoveryCodes(SigninRecord, frozen=True, kw_only=True):
    codes: tuple[str, ...]


class NewCliLogin(SigninRecord, frozen=True, kw_only=True):
    computer: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9._-]{1,40}\Z"), max_chars(64)]


class CliLogin(SigninRecord, frozen=True, kw_only=True):
    """The user types `code` at `url`, while the CLI polls with `code` and `secret` (as in RFC 8628)."""

    url: str
    code: str
    secret: str


class CliLoginCode(SigninRecord, frozen=True, kw_only=True):
    code: ShortText


class CliLoginPoll(CliLoginCode, frozen=True, kw_only=True):
    secret: ShortText


class CliLoginSource(SigninRecord, frozen=True, kw_only=True):
    """The requester chooses `computer`. The controller observed `address`."""

    computer: str
    address: str


class CliLoginResult(SigninRecord, frozen=True, kw_only=True):
    """`signed_in` is `None` until the user has approved the login."""

    signed_in: SignedIn | None


class PendingLogin(SigninRecord, frozen=True, kw_only=True):
    secret_digest: str
    source: CliLoginSource


class OfferedFactor(SigninRecord, frozen=True, kw_only=True):
    user_id: str
    totp_secret: bytes
    challenge: bytes


class StoredLink(SigninRecord, frozen=True, kw_only=True):
    """`creator_id` is empty for root and the cluster key."""

    slot: str
    user_id: str
    creator_id: str
    secret_digest: str
    expires_at: float

    @property
    def is_for_first_admin(self) -> bool:
        return self.slot == FIRST_ADMIN_SLOT


class CheckedPassword(SigninRecord, frozen=True, kw_only=True):
    user_id: str
    hash_digest: str


class OidcRequest(SigninRecord, frozen=True, kw_only=True):
    issuer: str
    redirect_uri: str
    parameters: dict[str, str]
    link: StoredLink | None
