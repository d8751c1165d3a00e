"""Counts with valkey-glide, and writes down each answer; errors after a `!`. In: PORT, and no cluster protocol; QUIET."""

import asyncio
import os

from glide import GlideClient, GlideClientConfiguration, NodeAddress


async def main():
    address = NodeAddress("127.0.0.1", int(os.environ["PORT"]))
    # A busy machine takes longer than the default of 250 ms.
    timeout_ms = None if "QUIET" in os.environ else 60_000
    client = await GlideClient.create(GlideClientConfiguration([address], request_timeout=timeout_ms))
    while True:
        try:
            print(await client.incr("glide"), flush=True)
        except Exception as error:
            print("!", repr(error), flush=True)
        await asyncio.sleep(0.02)


asyncio.run(main())
