"""Deliver one alert: read a `SendRequest` from stdin, and write a `SendResult` to stdout.

This is a separate process, so that the controller can end it at a deadline or when it loses the leadership, and does
not keep the mail libraries in memory.
"""

from __future__ import annotations

import base64
import hmac
import html
import smtplib
import ssl
import sys
import time
from contextlib import closing, suppress
from email.message import EmailMessage
from email.utils import formatdate
from urllib.parse import urlsplit

import msgspec

from controller.model.alerts import SendRequest, SendResult
from discovery import clock
from discovery.wire.http import outbound

SOCKET_TIMEOUT_S = 15.0
SUBJECT_CHARS_MAX = 160


def _headline(request: SendRequest) -> str:
    problem = request.alert.problem
    label = {"started": problem.severity.capitalize(), "ended": "Resolved", "test": "Test"}[request.alert.event]
    outages = [item.message for item in request.alert.consequences or () if item.severity == "critical"]
    return " ".join([f"[{request.cluster}] {label}: {problem.message}", *outages[:1]])


def _text(request: SendRequest) -> str:
    problem = request.alert.problem
    lines = (
        _headline(request),
        problem.hint if request.alert.event == "started" else "",
        *(f"Consequence: {item.message}" for item in request.alert.consequences or ()),
        time.strftime("Started at %F %T UTC.", time.gmtime(problem.started_at)) if problem.started_at else "",
        request.dashboard_url,
    )
    return "\n".join(filter(None, lines))


def build_email(request: SendRequest) -> EmailMessage:
    """Return the message. A repeated delivery has the same Message-ID."""
    channel, message = request.channel, EmailMessage()
    # The library decodes RFC 2047 words in a header's value, and they could encode a line break.
    message["Subject"] = _headline(request).replace("=?", "= ?")[:SUBJECT_CHARS_MAX]
    message["From"] = channel.sender
    message["To"] = ", ".join(channel.recipients)
    message["Date"] = formatdate(request.alert.created_at, usegmt=True)
    message["Message-ID"] = f"<{request.alert.id}@{channel.sender.partition('@')[2]}>"
    message["Auto-Submitted"] = "auto-generated"  # RFC 3834
    message.set_content(_text(request).replace("\n", "\n\n"), cte="quoted-printable")
    return message


def _send_email(request: SendRequest, tls: ssl.SSLContext) -> SendResult:
    channel, url = request.channel, urlsplit(request.channel.url)
    host, port = url.hostname or "", url.port or {"smtps": 465, "smtp": 587}.get(url.scheme, 25)
    with closing(
        smtplib.SMTP_SSL(host, port, request.cluster, timeout=SOCKET_TIMEOUT_S, context=tls)
        if url.scheme == "smtps"
        else smtplib.SMTP(host, port, request.cluster, timeout=SOCKET_TIMEOUT_S)
    ) as smtp:
        if url.scheme == "smtp":
            smtp.starttls(context=tls)  # Raises if the server does not offer it.
        if channel.username:
            smtp.login(channel.username, channel.password)
        refused = smtp.send_message(build_email(request), channel.sender, channel.recipients)
        with suppress(OSError):  # The message was accepted, so a failure here must not cause another delivery.
            smtp.putcmd("QUIT")
    return SendResult(True, _describe_error(smtplib.SMTPRecipientsRefused(refused)) if refused else "")


def _send_webhook(request: SendRequest, tls: ssl.SSLContext) -> SendResult:
    """Post JSON that is signed as the Standard Webhooks specification describes. Redirects are not followed."""
    alert, timestamp = request.alert, str(int(clock.now_s()))
    text = html.escape(_text(request), quote=False)  # Slack reads <...> as a link or a mention.
    fields = {"text": text, "id": alert.id, "event": alert.event, "cluster": request.cluster, "problem": alert.problem}
    body = msgspec.json.encode(fields | {"consequences": alert.consequences or ()})
    key = base64.b64decode(request.channel.signing_secret.removeprefix("whsec_"))
    signature = hmac.digest(key, f"{alert.id}.{timestamp}.".encode() + body, "sha256")
    headers = {
        "Content-Type": "application/json",
        "User-Agent": "hostd-alerts",
        "Webhook-Id": alert.id,
        "Webhook-Timestamp": timestamp,
        "Webhook-Signature": "v1," + base64.b64encode(signature).decode(),
    }
    outbound.post(request.channel.url, headers, body, tls=tls, timeout_s=SOCKET_TIMEOUT_S)
    return SendResult(True)


def _describe_error(error: Exception) -> str:
    """Describe a failure. A response that could repeat the URL or the password is not quoted."""
    match error:
        case ssl.SSLCertVerificationError():
            return f"the server's certificate is not trusted ({error.verify_message})"
        case smtplib.SMTPAuthenticationError():
            return f"the server refused the user name or password (SMTP {error.smtp_code})"
        case smtplib.SMTPRecipientsRefused():
            return "the server refused " + ", ".join(
                f"{to} (SMTP {code})" for to, (code, _) in error.recipients.items()
            )
        case smtplib.SMTPResponseException():
            return f"the server responded with SMTP {error.smtp_code} {ascii(error.smtp_error[:200]).removeprefix('b')}"
        case OSError():
            return (error.strerror or str(error)).removesuffix(".")
        case _:
            return f"invalid host name or response ({type(error).__name__})"


def send(request: SendRequest) -> SendResult:
    """Make one attempt. The server's certificate and host name are always verified when TLS is used."""
    try:
        tls = ssl.create_default_context(cadata=request.channel.ca_pem or None)
        return (_send_webhook if request.channel.is_webhook else _send_email)(request, tls)
    except (OSError, ValueError) as error:
        return SendResult(False, _describe_error(error) or type(error).__name__)


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(send(msgspec.json.decode(sys.stdin.buffer.read(), type=SendRequest))))
