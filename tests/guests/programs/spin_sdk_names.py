"""A service that uses each key-value and configuration interface through the bindings of Spin's Python SDK."""

from componentize_py_types import Err
from spin_sdk import key_value, variables
from spin_sdk.http import Handler, Request, Response
from spin_sdk.wit.imports import fermyon_spin_key_value_2_0_0 as key_value_2
from spin_sdk.wit.imports import fermyon_spin_variables_2_0_0 as variables_2
from spin_sdk.wit.imports import wasi_config_store_0_2_0_draft_2024_09_27 as config
from spin_sdk.wit.imports import wasi_keyvalue_atomics_0_2_0_draft2 as atomics
from spin_sdk.wit.imports import wasi_keyvalue_batch_0_2_0_draft2 as batch
from spin_sdk.wit.imports import wasi_keyvalue_store_0_2_0_draft2 as store


def failure(call):
    try:
        return call()
    except Err as error:
        return error.value


async def spin_3():
    with await key_value.open_default() as opened:
        for key in ["a", "b", "c"]:
            await opened.set(key, key.encode())
        await opened.delete("c")
        stream, outcome = await opened.get_keys()
        keys = []
        with stream:
            while not stream.writer_dropped:
                keys += await stream.read(16)
        found = [await opened.get("a"), await opened.get("c"), await opened.exists("b")]
        return [*found, keys, await outcome.read(), await variables.get("db_url")]


def spin_2():
    with key_value_2.Store.open("default") as opened:
        opened.set("d", b"d")
        opened.delete("b")
        found = [opened.get("a"), opened.exists("b"), opened.get_keys(), failure(lambda: key_value_2.Store.open("a/b"))]
        return [*found, variables_2.get("db_url"), failure(lambda: variables_2.get("absent"))]


def wasi():
    with store.open("") as bucket:
        batch.set_many(bucket, [(f"k{number}", b"") for number in range(1000)])
        keys, page = set(), bucket.list_keys(None)
        while page.cursor is not None:
            keys.update(page.keys)
            page = bucket.list_keys(page.cursor)
        batch.delete_many(bucket, [f"k{number}" for number in range(1000)])
        found = [len(keys.union(page.keys)), batch.get_many(bucket, ["a", "k1"]), atomics.increment(bucket, "n", -2)]
        return [*found, config.get("db_url"), config.get("absent"), ("db_url", "db") in config.get_all()]


def swaps():
    with store.open("swaps") as bucket:
        first, second = atomics.Cas.new(bucket, "k"), atomics.Cas.new(bucket, "k")
        before = first.current()
        atomics.swap(first, b"")
        again = failure(lambda: atomics.swap(second, b"lost")).value
        found = again.current()
        atomics.swap(again, b"x" * 65536)
        # Each handle holds the value, and 1,024 of them would exceed the container's memory limit.
        held = []
        while isinstance(cas := failure(lambda: atomics.Cas.new(bucket, "k")), atomics.Cas) and len(held) < 1024:
            held.append(cas)
        count = len(held)
        held.clear()
        return [before, found, len(bucket.get("k")), count > 100, type(cas).__name__]


class HttpHandler(Handler):
    async def handle_request(self, request: Request) -> Response:
        lines = [await spin_3(), spin_2(), wasi(), swaps()]
        return Response(200, {}, "".join(f"{line}\n" for line in lines).encode())
