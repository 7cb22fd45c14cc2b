"""An SMTP server that requires the PROXY protocol, and logs each message with its client's address."""

import asyncio

from aiosmtpd.smtp import SMTP


class Handler:
    async def handle_PROXY(self, server, session, envelope, proxy_data):
        return True

    async def handle_DATA(self, server, session, envelope):
        proxy = session.proxy_data
        print(f"mail from {proxy.src_addr} by PROXY v{proxy.version}: {envelope.content.decode().strip()}", flush=True)
        return "250 OK"


async def main():
    server = await asyncio.get_running_loop().create_server(
        lambda: SMTP(Handler(), hostname="mail.example.test", proxy_protocol_timeout=5), "0.0.0.0", 25
    )
    await server.serve_forever()


asyncio.run(main())
