"""A mail server for the tests. It rejects unknown@, and takes 12 s to confirm a mail to slow@."""

import asyncio
from typing import Any

from aiosmtpd.handlers import Mailbox


class PickyMailbox(Mailbox):
    async def handle_RCPT(self, server: Any, session: Any, envelope: Any, address: str, options: list[str]) -> str:
        if address.startswith("unknown@"):
            return "550 5.1.1 no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        response: str = await super().handle_DATA(server, session, envelope)
        if any(address.startswith("slow@") for address in envelope.rcpt_tos):
            await asyncio.sleep(12)
        return response
