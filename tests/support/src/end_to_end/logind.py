"""A mock of systemd-logind, on the bus that its argument names.

It prints `ready`, and then broadcasts `PrepareForSleep` for each line of its input, `sleep` or
`wake`. For `forge`, it sends the first of these directly to each connection, as any user could.
After each line it prints `sent`. The file `locks` has the number of delay locks that are held.
"""

import os
import select
import sys
from pathlib import Path

from jeepney import (  # type: ignore[import-untyped]
    DBusAddress,
    HeaderFields,
    MessageType,
    message_bus,
    new_error,
    new_method_return,
    new_signal,
)
from jeepney.io.blocking import open_dbus_connection  # type: ignore[import-untyped]

NAME = "org.freedesktop.login1"
MANAGER = DBusAddress("/org/freedesktop/login1", interface=f"{NAME}.Manager")


class Logind:
    def __init__(self, address: str) -> None:
        self.bus = open_dbus_connection(address, enable_fds=True)
        self.bus.send_and_get_reply(message_bus.RequestName(NAME))
        self.locks: set[int] = set()

    def answer_calls(self) -> None:
        while True:
            try:
                call = self.bus.receive(timeout=0)
            except TimeoutError:
                return
            if call.header.message_type != MessageType.method_call:
                continue
            member = call.header.fields[HeaderFields.member]
            if member != "Inhibit" or (call.body[0], call.body[3]) != (
                "sleep",
                "delay",
            ):
                self.bus.send(
                    new_error(call, "org.freedesktop.DBus.Error.NotSupported")
                )
                continue
            ours, theirs = os.pipe()
            self.bus.send(new_method_return(call, "h", (theirs,)))
            os.close(theirs)
            self.locks.add(ours)

    def announce(self, word: str) -> None:
        destinations: list[str | None] = [None]
        if word == "forge":
            (names,) = self.bus.send_and_get_reply(message_bus.ListNames()).body
            destinations = [name for name in names if name.startswith(":")]
        for destination in destinations:
            signal = new_signal(MANAGER, "PrepareForSleep", "b", (word != "wake",))
            if destination:
                signal.header.fields[HeaderFields.destination] = destination
            self.bus.send(signal)

    def run(self) -> None:
        while True:
            self.answer_calls()
            Path("locks.new").write_text(str(len(self.locks)))
            Path("locks.new").replace("locks")
            ready, _, _ = select.select(
                [0, self.bus.sock.fileno(), *self.locks], [], []
            )
            for released in self.locks.intersection(ready):
                self.locks.remove(released)
                os.close(released)
            if 0 in ready:
                word = os.read(0, 100).decode().strip()
                if not word:
                    return
                self.announce(word)
                print("sent", flush=True)


logind = Logind(sys.argv[1])
print("ready", flush=True)
logind.run()
