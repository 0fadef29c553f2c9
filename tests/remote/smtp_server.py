"""A mail server that appends each accepted mail to a file, as a line of JSON. Run it with the test tools' Python, which has aiosmtpd.

Usage: smtp_server.py PORT FILE [starttls|smtps CERTIFICATE KEY]. With TLS, it requires the user `drigs` and the password `pa/ss-s3cret`.
It refuses the mailbox `unknown` for good, and the mailbox `busy` temporarily. It refuses every sender while FILE.limit exists, and takes
17 s to confirm a mail to `slow`.
"""

import asyncio
import json
import os
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult

port, path, *tls = sys.argv[1:]


class Handler:
    async def handle_MAIL(self, _server, _session, envelope, address, _options):
        if os.path.exists(f"{path}.limit"):
            return "550 5.4.5 sending limit reached"
        envelope.mail_from = address
        return "250 OK"

    async def handle_RCPT(self, _server, _session, envelope, address, _options):
        if refusal := {"unknown": "550 no such user", "busy": "450 mailbox busy"}.get(address.partition("@")[0]):
            return refusal
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, session, envelope):
        with open(path, "a") as file:
            record = {"to": envelope.rcpt_tos, "data": envelope.content.decode(), "login": session.authenticated}
            print(json.dumps({**record, "hello": session.host_name}), file=file)
        if envelope.rcpt_tos == ["slow@example.org"]:
            await asyncio.sleep(17)
        return "250 OK"


def authenticate(_server, _session, _envelope, _mechanism, given):
    return AuthResult(success=(given.login, given.password) == (b"drigs", b"pa/ss-s3cret"), handled=False)


async def main():
    options, wrapper = {}, None
    if tls:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(tls[1], tls[2])
        if tls[0] == "smtps":
            options, wrapper = {"auth_require_tls": False}, context
        else:
            options = {"tls_context": context, "require_starttls": True, "auth_required": True}
        options["authenticator"] = authenticate
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: SMTP(Handler(), hostname="localhost", **options), "10.77.0.9", int(port), ssl=wrapper)
    print("ready", flush=True)
    await server.serve_forever()


asyncio.run(main())
