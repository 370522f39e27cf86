"""A plugin that parses JSON and applies a regular expression, like filter.rs."""
import functools
import json
import re

import wit_world


@functools.cache
def address():
    return re.compile(r"[\w.+-]+@[\w-]+\.[\w.-]+")


class WitWorld(wit_world.WitWorld):
    def transform(self, events):
        events = json.loads(events)
        for event in events:
            event["message"] = address().sub("[address removed]", event["message"])
        return json.dumps(events, separators=(",", ":"))

    def echo(self, text):
        return text
