""""Traffic for the trial: `serve ADDRESS PORT` runs an echo server, and `connect ADDRESS PORT COUNT` keeps COUNT connections active."

The client also opens ten short connections per second. On SIGTERM it closes all, prints a summary, and fails if any broke.
"""

import asyncio
import os
import signal
import sys

# A connection that waits more seconds than this for its echo counts as broken.
TIMEOUT = 20
MESSAGE_SIZE = 64


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(MESSAGE_SIZE):
            writer.write(data)
            await writer.drain()
    except ConnectionError:
        # The client reports the broken connection.
        pass
    finally:
        writer.close()


async def serve(address: str, port: int) -> None:
    async with await asyncio.start_server(echo, address, port, backlog=1024) as server:
        await server.serve_forever()


class Clients:
    def __init__(self, address: str, port: int) -> None:
        self.target = (address, port)
        self.ended = asyncio.Event()
        self.opened = 0
        self.broken: list[str] = []
        self.stall = 0.0

    async def run_connection(self, seconds: float) -> None:
        """Runs one connection for this many seconds, or until the trial ends."""
        clock = asyncio.get_running_loop().time
        try:
            reader, writer = await asyncio.wait_for(asyncio.open_connection(*self.target), TIMEOUT)
            self.opened += 1
            end = clock() + seconds
            while clock() < end and not self.ended.is_set():
                sent_at, message = clock(), os.urandom(MESSAGE_SIZE)
                writer.write(message)
                if await asyncio.wait_for(reader.readexactly(MESSAGE_SIZE), TIMEOUT) != message:
                    raise ValueError("the echo differs from the bytes sent")
                self.stall = max(self.stall, clock() - sent_at)
                await asyncio.sleep(0.2)
            writer.close()
        except (OSError, EOFError, ValueError, asyncio.TimeoutError) as error:
            self.broken.append(repr(error))

    async def run(self, count: int) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self.ended.set)
        tasks = [asyncio.create_task(self.run_connection(float("inf"))) for _ in range(count)]
        while not self.ended.is_set():
            tasks.append(asyncio.create_task(self.run_connection(1)))
            await asyncio.sleep(0.1)
        await asyncio.gather(*tasks)
        print(f"{self.opened} connections opened, {len(self.broken)} broken, longest stall {self.stall:.2f} s", *self.broken[:5])
        if self.broken or self.opened < count:
            sys.exit(1)


if sys.argv[1] == "serve":
    asyncio.run(serve(sys.argv[2], int(sys.argv[3])))
else:
    asyncio.run(Clients(sys.argv[2], int(sys.argv[3])).run(int(sys.argv[4])))
