#!/usr/bin/env python3
"""differential.py CORACLE [REQUESTS [SEED]]: sends the same random requests to Coracle and to a real API server, and compares the answers.

It generates CRDs, CEL rules, custom objects, and sequences of writes by two managers. It compares the codes and the stored objects.
It needs root, and `etcd`, `kube-apiserver`, `kubectl` and `openssl` on the path. All servers run in a network namespace without a route out.
It fails on each difference that neither KNOWN nor RARE lists, and prints the smallest example of its kind.
"""

import base64
import collections
import copy
import http.client
import json
import os
import random
import re
import ssl
import subprocess
import sys
import tempfile
import time

# A pattern for the report of a difference, and the reason why the difference stays.
KNOWN = {
    r"^\w+: Kubernetes [45]\d\d, Coracle [45]": "both refuse, but they check types, unknown fields and conflicts in another order",
    r"undeclared reference to '(distinct|reverse|slice|sort)'": "new rules may use these functions since Kubernetes 1.35",
    r"Coracle: .*format int32 in": "Kubernetes 1.36 checks the range of int32, and 1.34 does not",
    r"Coracle: .*must be of type k8s-short-name": "Coracle checks this format, as Kubernetes documents it",
    r"Coracle 422.*Coracle: .*(must be of type (integer,)?string: \\\"|Unsupported value: -?\d)": "Coracle checks types and enums more strictly",
    r"^CRD.*int-or-string.*Kubernetes: .*default.*(must be of type|expected XIntOrString value)": "beside x-kubernetes-int-or-string, Coracle ignores `type` also for a default",
    r"^apply.*preserve-unknown.*Coracle: .*field not declared": "below a node that preserves unknown fields, Kubernetes prunes where Coracle refuses",
    r"^apply.*(fieldManager[^\n]*(\{\}|\[\]).*before:|before:.*Kubernetes: [^\n]*null)": "an apply that empties a map or a list leaves null in 1.34, but not in 1.36.0",
    r'(other owners|Kubernetes 500).*"items": \{"x-kubernetes-preserve-unknown-fields": true\}, "x-kubernetes-list-type": "set"':
        "Coracle manages a set with maps or lists of no type as one value; Kubernetes refuses its apply",
    r"^CRD: Kubernetes 201.*Duplicate value": "Coracle checks a default's sets and map lists with the CRD",
    r"^rule.*[qQ]uantity\([^\n]*(substring|charAt)": "Kubernetes reads a sign, a point or a suffix without digits as the quantity 0",
    r'^apply.*\{"x-kubernetes-preserve-unknown-fields": true\}[^\n]*fieldManager[^\n]*": null':
        "both drop an applied null in a field of no type, but Kubernetes validates the object before, and Coracle the one that clients read",
    r'^apply: Kubernetes 200, Coracle 422.*Kubernetes: \{"content": \{\}.*Coracle: .*null': "Kubernetes removes a spec that an applied null empties; Coracle refuses",
    r"Coracle: .*boundary value must be of type integer": "Coracle refuses each integer whose bound is a fraction; Kubernetes takes some, such as a map's values",
    r'^CRD: Kubernetes 201.*"type": "object", [^{}]*"format".*Coracle: .*must be of type object': "Kubernetes takes a text for an object that has a format",
    r"Kubernetes 422, Coracle 20.*Kubernetes: [^\n]*\d\dt\d\d[^\n]*cannot parse": "Kubernetes stores a date-time in lower case, and then its rules cannot read it",
    r'other owners.*"items": \{"type": "array"[^\n]*"x-kubernetes-list-type": "set".*Kubernetes: [^\n]*"owners": \{\}': "Kubernetes drops all managers of an object with some sets of lists",
    r'other owners.*preserve-unknown-fields": true, "additionalProperties": \{"type": "array", "items": \{"type": "object"[^\n]*"set".*Kubernetes: [^\n]*"owners": \{\}':
        "Kubernetes drops all managers of an object with sets of maps in a map that preserves unknown fields",
    r"^apply: Kubernetes 500, Coracle 200.*Kubernetes: [^\n]*associative list with lists as elements": "Kubernetes refuses to apply to an object with some sets of lists",
}

CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
X = "x-kubernetes-"
NAMES = ["a", "b", "c", "name"]
TEXTS = ["", "a", "b", "ab", "A-1", "é€", "5", "50%", "a b", "a,b"]
FORMATS = {
    "byte": ["YQ==", "YQ", "-_8="],
    "cidr": ["10.0.0.0/8", "10.0.0.1/8", "010.0.0.0/8", "10.0.0.0/33", "fd00::/64"],
    "date": ["2024-02-29", "2023-02-29", "2024-2-9"],
    "date-time": ["2024-01-02T03:04:05Z", "2024-01-02t03:04:05z", "2024-01-02T03:04:05.5+01:00", "2024-01-02T03:04:60Z", "2024-01-02T03:04:05"],
    "duration": ["1h30m", "1.5s", "3 days", "-1s", "0", "1w"],
    "email": ["a@b.test", "A <a@b.test>", "a@b", "a..b@c.test"],
    "hostname": ["a.test", "a.test.", "a_b.test", "-a", "a-b-c", "xn--a.test"],
    "ipv4": ["10.0.0.1", "010.0.0.1", "10.0.0", "::ffff:10.0.0.1"],
    "ipv6": ["::1", "fe80::1%eth0", "::ffff:10.0.0.1", "FD00:0::1"],
    "k8s-short-name": ["a-b", "a.b", "1a"],
    "mac": ["02:00:00:00:00:01", "02-00-00-00-00-01", "0200.0000.0001", "02:00:00"],
    "uri": ["https://a.test:8/b?c=d", "/a", "a/b", "mailto:a", "https://a.test/%zz", "https://[::1]:x"],
    "uuid": ["123e4567-e89b-12d3-a456-426614174000", "123E4567E89B12D3A456426614174000"],
}
PARSED = [text for texts in FORMATS.values() for text in texts] + ["1.5Gi", "100m", "1e3", "+1", ".5", "1.2.3", "v1.2", "1.0.0-rc.1", "true"]
INTEGERS = [-1, 0, 1, 2, 3, 10, 2**31, 2**52]
NUMBERS = [-0.5, 0, 0.3, 1, 1.5, 10]
KEYWORDS = {
    "string": {"minLength": [1, 2], "maxLength": [0, 2, 40], "pattern": ["^a", r"^\w*$", "b|5"], "format": list(FORMATS)},
    "integer": {"minimum": [0, 2], "maximum": [2, 2.5, 10], "exclusiveMinimum": [True], "multipleOf": [2], "format": ["int32", "int64"]},
    "number": {"minimum": [0, 0.3], "maximum": [1.5], "exclusiveMaximum": [True], "multipleOf": [0.1, 0.5], "format": ["float"]},
    "boolean": {},
    "array": {"minItems": [1], "maxItems": [2, 5]},
    "object": {"minProperties": [1], "maxProperties": [2], X + "map-type": ["atomic", "granular"], X + "preserve-unknown-fields": [True]},
}
# Settings that are wrong in most places.
MISPLACED = {
    "type": ["", "null", "string", "array", "object"], "nullable": [True], "default": [1, "a", {}, [], {"z": 1}], "uniqueItems": [True],
    "additionalProperties": [True, False, {}], "items": [{}, {"type": "string"}], "required": [["z"]], "pattern": ["(", "(?=a)"],
    "properties": [{"metadata": {"type": "string"}}, {"kind": {"type": "integer"}}], "enum": [[], [1, "a"]], "multipleOf": [0, -1],
    "anyOf": [[{"type": "string"}], [{"type": "integer"}, {"type": "string"}], [{"properties": {"z": {}}}], [{"default": 1}]],
    "not": [{"nullable": True}, {"description": "d"}, {"items": {}}], "$ref": ["#/a"], "id": ["a"], "minLength": [-1],
    X + "list-type": ["set", "map", "other"], X + "list-map-keys": [["a"], ["name", "name"]], X + "map-type": ["atomic", "other"],
    X + "embedded-resource": [True], X + "int-or-string": [True], X + "preserve-unknown-fields": [True, False],
    X + "validations": [[{"rule": "self == oldSelf"}], [{"rule": "true", "fieldPath": ".a"}], [{"rule": "true", "message": " "}],
                        [{"rule": "true", "optionalOldSelf": True}], [{"rule": "true", "messageExpression": "self"}], [{"rule": "self.size() > 0"}]],
}
# A capital after `$` stands for an expression of that type. The first two forms of a type end the recursion.
GRAMMAR = {
    "B": "has(self.o); self.i > 1; $I < $I; $I == $I; $S == $S; $S < $S; $D <= $D; $I < $D; $L == $L; !$B; $B && $B; $B || $B; $I in $L;"
    "$L.all(x, x < $I); $L.exists_one(x, x == $I); $L.all(i, x, i <= x); $L.isSorted(); sets.contains($L, $L); sets.intersects($L, $L);"
    "$S.startsWith($S); $S.contains($S); $S.matches('^[a-z]+$'); isURL($S); isIP($S); isCIDR($S); isQuantity($S); isSemver($S); bool($S);"
    "isSemver($S, true); ip.isCanonical($S); ip($S).isGlobalUnicast(); cidr($S).containsIP($S); quantity($S).isInteger();"
    "duration($S) > duration('1s'); format.dns1123Label().validate($S).hasValue(); format.uri().validate($S).hasValue();"
    "format.datetime().validate($S).hasValue(); format.qualifiedName().validate($S).hasValue(); $S == $I; dyn($I) == $D",
    "I": "self.i; 2; $I + $I; $I - $I; $I * $I; $I / $I; $I % $I; -$I; size($S); size($L); int($D); int($S); $L[$I]; $L.sum(); $L.min();"
    "$L.indexOf($I); $S.indexOf($S); $S.lastIndexOf($S); $S.indexOf($S, $I); $S.lastIndexOf($S, $I);"
    "$B ? $I : $I; self.?o.orValue($I); quantity($S).asInteger();"
    "timestamp($S).getHours(); int(uint($I)); size(bytes($S)); size($S.split($S)); size($S.split($S, $I)); semver($S).minor()",
    "D": "self.d; 0.5; $D + $D; $D * $D; $D / $D; double($I); double($S); quantity($S).asApproximateFloat()",
    "S": "self.s; self.t; 'a'; ''; $S + $S; string($I); string($D); $S.lowerAscii(); $S.trim(); $S.charAt($I); $S.substring($I);"
    "$S.substring($I, $I); $S.replace('a', 'bb'); $S.find('[0-9]+'); url($S).getHost(); url($S).getEscapedPath(); '%d'.format([$I])",
    "L": "self.l; [1, 2]; [$I]; $L + $L; $L.map(x, x * 2); $L.filter(x, x > $I); $L.sort(); $L.distinct(); $L.reverse(); $L.slice($I, $I)",
}
pick = random.choice


def chance(share):
    return random.random() < share


def schema(depth, kind=None):
    if kind is None and chance(0.1):
        return {X + pick(["int-or-string", "preserve-unknown-fields"]): True}
    kind = kind or pick(["string", "string", "integer", "number", "boolean"] + ["array", "object"] * 2 * depth)
    node = {"type": kind} | {word: pick(values) for word, values in KEYWORDS[kind].items() if chance(0.4 if word == "format" else 0.12)}
    if kind == "array" and chance(0.4):
        properties = {"name": {"type": "string"}, "a": schema(depth - 1), "b": {"type": "integer", "default": 1}}
        node |= {"items": {"type": "object", "required": ["name"], "properties": properties}, X + "list-type": "map"}
        node[X + "list-map-keys"] = pick([["name"], ["name", "b"]])
    elif kind == "array":
        node |= {"items": schema(depth - 1)} | pick([{}, {X + "list-type": "set"}, {X + "list-type": "atomic"}])
    elif kind == "object" and chance(0.25):
        node["additionalProperties"] = schema(depth - 1)
    elif kind == "object":
        node["properties"] = {name: schema(depth - 1) for name in random.sample(NAMES, random.randint(1, 3))}
        required = [{"required": [name]} for name in node["properties"]]
        if chance(0.3):
            node |= pick([required[0], {"oneOf": required}, {"anyOf": required}, {"not": required[0]}])
    rare = {"nullable": True, "default": value(node), "enum": [value(node), value(node)], X + "validations": [{"rule": "self == oldSelf"}]}
    return node | {word: setting for word, setting in rare.items() if chance(0.12 if word in ["nullable", "default"] else 0.03)}


def value(node):
    """A value that mostly fits the schema."""
    kind = node.get("type")
    if kind is None or chance(0.05):
        return pick([None, None, 1, 1.5, "a", True, [], {}, [None], {"a": None}, {"z": {"a": 1}}])
    if "enum" in node and chance(0.8):
        return pick(node["enum"])
    if kind == "array":
        return [value(node["items"]) for _ in range(random.randint(0, 3))]
    if kind == "object":
        fields = node.get("properties") or dict.fromkeys(NAMES[:2], node["additionalProperties"])
        return {name: value(field) for name, field in fields.items() if chance(0.95 if name in node.get("required", []) else 0.6)}
    if kind == "string":
        return pick(FORMATS.get(node.get("format"), TEXTS) if chance(0.8) else TEXTS + PARSED)
    return pick({"integer": INTEGERS, "number": NUMBERS, "boolean": [True, False]}[kind])


def nodes(node):
    yield node
    for child in [*node.get("properties", {}).values(), node.get("items"), node.get("additionalProperties")]:
        if child:
            yield from nodes(child)


def expression(kind, depth):
    forms = GRAMMAR[kind].split(";")
    form = pick(forms if depth > 0 else forms[:2]).strip()
    return re.sub(r"\$([A-Z])", lambda found: f"({expression(found[1], depth - pick([1, 3]))})", form)


def ruled():
    text, integer = {"type": "string", "maxLength": 64}, {"type": "integer"}
    fields = {"i": integer, "o": integer, "d": {"type": "number"}, "s": text, "t": text, "l": {"type": "array", "maxItems": 4, "items": integer}}
    return {"type": "object", "properties": fields, X + "validations": [{"rule": expression("B", 3)}]}


class Server:
    def __init__(self, port, token, certificate=None):
        context = ssl._create_unverified_context(certfile=certificate)
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=60)
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}

    def send(self, method, path, body=None, kind="json"):
        try:
            self.connection.request(method, path, body and json.dumps(body).encode(), self.headers | {"Content-Type": f"application/{kind}"})
            answer = self.connection.getresponse()
            return answer.status, json.load(answer)
        except OSError:
            self.connection.close()
            raise


def until(what, holds):
    for _ in range(600):
        try:
            if holds():
                return
        except OSError:
            pass
        time.sleep(0.2)
    sys.exit(f"this never happened: {what}")


def plain(fields):
    """Managed fields with one spelling for each key. Go escapes some characters."""
    spelled = lambda key: key[:2] + json.dumps(json.loads(key[2:]), sort_keys=True) if key[0] in "kv" else key
    return {spelled(key): plain(below) for key, below in fields.items()}


def stored(answer):
    metadata = answer.get("metadata", {})
    owners = {f"{entry['manager']} {entry['operation']}": plain(entry.get("fieldsV1")) for entry in metadata.get("managedFields", [])}
    return {"content": {name: answer[name] for name in ["spec"] if name in answer}, "generation": metadata.get("generation"), "owners": owners}


# `spec` is the schema and `sent` the value of a write. `real`, `ours` and `before` are whole answers.
Difference = collections.namedtuple("Difference", "title spec sent before real ours")
ABSENT = object()


def child(node, key):
    """The schema of a field, or of an item if `key` is a number."""
    found = node.get("items") if isinstance(key, int) else node.get("properties", {}).get(key, node.get("additionalProperties"))
    return found if isinstance(found, dict) else {}


def below(value, key):
    if isinstance(value, list):
        return value[key] if isinstance(key, int) and key < len(value) else ABSENT
    return value.get(key, ABSENT) if isinstance(value, dict) else ABSENT


def defaulted(node, value):
    if isinstance(value, list):
        return [defaulted(child(node, 0), item) for item in value]
    if not isinstance(value, dict):
        return value
    defaults = {key: field["default"] for key, field in node.get("properties", {}).items() if "default" in field}
    return {key: defaulted(child(node, key), field) for key, field in (defaults | value).items()}


def is_empty(node, value):
    return value in ([], defaulted(node, {}))


def places(node, sent, before, real, ours):
    """These five at each place where the stored values differ. A map that has only defaults counts as one value."""
    if isinstance(real, dict) and isinstance(ours, dict) and not is_empty(node, ours):
        keys = real.keys() | ours.keys()
    elif isinstance(real, list) and isinstance(ours, list) and len(real) == len(ours):
        keys = range(len(ours))
    else:
        return [(node, sent, before, real, ours)] if real != ours else []
    return [place for key in keys for place in places(child(node, key), *(below(value, key) for value in (sent, before, real, ours)))]


def causes(refusal):
    """At least one cause, so that a refusal without any is never explained."""
    listed = refusal.get("details", {}).get("causes") or []
    # This remark only follows from the other causes.
    listed = [cause for cause in listed if "some validation rules were not checked" not in cause["message"]]
    return listed or [{"field": "", "message": ""}]


def way_to(cause, spec, *objects):
    """The schema and each object's value at every step from `spec` to a cause's field."""
    node = {"properties": {"spec": spec}}
    for key in re.findall(r"\w+", cause.get("field", "")):
        key = int(key) if key.isdigit() else key
        node, objects = child(node, key), [below(value, key) for value in objects]
        yield node, *objects


def applies_differ_only(difference, is_known):
    if difference.title != "apply: other content" or not difference.before:
        return False
    values = (answer.get("spec", ABSENT) for answer in (difference.before, difference.real, difference.ours))
    return all(is_known(*place) for place in places(difference.spec, difference.sent, *values))


def had_content(node, before):
    return isinstance(before, (dict, list)) and len(before) > 0 and not node.get("nullable")


def is_emptied(node, before, ours):
    """Whether an apply has emptied a map or a list that cannot be null. Kubernetes 1.34 then defaults it or drops it."""
    return is_empty(node, ours) and had_content(node, before)


def emptied_map(difference):
    def is_known(node, _sent, before, real, ours):
        return is_emptied(node, before, ours) and real == defaulted(node, node.get("default", ABSENT))

    return applies_differ_only(difference, is_known)


def emptied_map_with_invalid_default(difference):
    def is_known(cause):
        way = way_to(cause, difference.spec, difference.before, difference.ours)
        return any("default" in node and is_emptied(node, before, ours) for node, before, ours in way)

    return difference.title.startswith("apply: Kubernetes 422, Coracle 200") and all(map(is_known, causes(difference.real)))


def emptied_map_that_needs_fields(difference):
    def is_known(cause):
        way = list(way_to(cause, difference.spec, {"spec": difference.sent}, difference.before, difference.real))
        if cause.get("reason") == "FieldValueRequired":
            way = way[:-1]  # The cause names the missing field.
        elif not re.search(r"should have at least \d+ properties", cause["message"]):
            return False
        if not way:
            return False
        node, sent, before, real = way[-1]
        return sent in (ABSENT, {}) and had_content(node, before) and real == defaulted(node, node.get("default", ABSENT))

    return difference.title.startswith("apply: Kubernetes 200, Coracle 422") and all(map(is_known, causes(difference.ours)))


def managers_of_emptied_list(difference):
    def is_known(path):
        node, before, ours = {"properties": {"spec": difference.spec}}, difference.before, difference.ours
        for step in path[1:]:  # after the manager
            key = step.removeprefix("f:")
            node, before, ours = child(node, key), below(before, key), below(ours, key)
        return isinstance(before, list) and had_content(node, before) and ours == node.get("default", ABSENT)

    if difference.title != "apply: other owners" or not difference.before:
        return False
    real, ours = (owned(stored(answer)["owners"]) for answer in (difference.real, difference.ours))
    return ours < real and all(map(is_known, real - ours))


def applied_null(difference):
    def has_only_null(value):
        """Kubernetes also removes the parents that the object's removal leaves empty."""
        return value is None or isinstance(value, dict) and len(value) > 0 and all(map(has_only_null, value.values()))

    def is_known(_node, sent, before, real, ours):
        return has_only_null(sent) and ours == sent and real is ABSENT and isinstance(before, dict) and len(before) > 0

    return applies_differ_only(difference, is_known)


def owned(fields, path=()):
    """The paths in managed fields. A dot stands for its parent."""
    if not fields:
        return {path}
    return set().union(*(owned(rest, path if key == "." else (*path, key)) for key, rest in fields.items()))


def item_with_null_key(difference):
    """Both servers record an item under the key that was sent, which the default of a null then changes."""

    def had_null_key(item):
        steps = {step for path in owned(stored(difference.before)["owners"]) for step in path}
        keys = [json.loads(step[2:]) for step in steps if step.startswith("k:")]
        return any(None in key.values() and all(part in (None, item.get(name)) for name, part in key.items()) for key in keys)

    def is_known(node, sent, before, real, ours):
        is_kept = node.get(X + "list-type") == "map" and isinstance(real, list) and len(real) > 0 and isinstance(before, list)
        is_removed = sent is ABSENT and ours is ABSENT
        return is_kept and is_removed and all(item in before and had_null_key(item) for item in real)

    return applies_differ_only(difference, is_known)


def null_in_default(difference):
    def is_known(path):
        node, defaults = difference.spec, []
        for step in path[2:]:  # after the manager and `spec`
            defaults.append(node.get("default", ABSENT))
            if step.startswith("f:"):
                node, defaults = child(node, step[2:]), [below(default, step[2:]) for default in defaults]
            else:
                node, defaults = child(node, 0), [item for default in defaults if isinstance(default, list) for item in default]
        return None in defaults

    if not difference.title.endswith("other owners"):
        return False
    real, ours = (owned(stored(answer)["owners"]) for answer in (difference.real, difference.ours))
    return ours < real and all(map(is_known, real - ours))


def with_defaults_for_nulls(node, value):
    if value is None and not node.get("nullable"):
        value = node.get("default")
    if isinstance(value, list):
        return [with_defaults_for_nulls(child(node, 0), item) for item in value]
    if isinstance(value, dict):
        return {key: with_defaults_for_nulls(child(node, key), field) for key, field in value.items()}
    return value


def refused_null_in_default(difference):
    def is_known(cause):
        filled = with_defaults_for_nulls(difference.spec, difference.sent)
        way = list(way_to(cause, difference.spec, {"spec": difference.sent}, {"spec": filled}, difference.ours))
        if not way:
            return False
        _node, sent, default, ours = way[-1]
        return sent is ABSENT and default is None and ours is ABSENT

    is_write = re.match(r"(create|update|merge|apply): Kubernetes 422, Coracle 20", difference.title)
    return is_write and all(map(is_known, causes(difference.real)))


def constraint_with_null_in_default(difference):
    def is_known(cause):
        filled = defaulted(difference.spec, with_defaults_for_nulls(difference.spec, difference.sent))
        way = list(way_to(cause, difference.spec, {"spec": difference.sent}, {"spec": filled}, difference.real))
        if not way:
            return False
        node, sent, default, real = way[-1]
        if sent not in (ABSENT, None):
            return False
        if cause.get("reason") == "FieldValueNotSupported":
            allowed = node.get("enum", [])
            return default in allowed and real not in allowed
        is_too_small = re.search(r"should have at least \d+ properties", cause["message"])
        are_maps = isinstance(default, dict) and isinstance(real, dict)
        return bool(is_too_small) and are_maps and len(real) < node["minProperties"] <= len(default)

    is_write = re.match(r"(create|update|merge|apply): Kubernetes 20., Coracle 422", difference.title)
    return is_write and all(map(is_known, causes(difference.ours)))


def immutable_values(difference, refusal, accepted):
    """The schema, the old value and the new one for each cause. It is empty unless all causes are `self == oldSelf`."""
    ways = [list(way_to(cause, difference.spec, difference.before, accepted)) for cause in causes(refusal)]
    is_the_rule = all(cause["message"].endswith("failed rule: self == oldSelf") for cause in causes(refusal))
    return [way[-1] for way in ways] if is_the_rule and all(ways) and "spec" in accepted else []


def is_set_with_whole_number(node, items):
    is_set = node.get(X + "list-type") == "set" and child(node, 0).get("type") == "number"
    return is_set and isinstance(items, list) and any(isinstance(item, int) for item in items)


def has_set_with_whole_number(node, value):
    if is_set_with_whole_number(node, value):
        return True
    if isinstance(value, dict):
        return any(has_set_with_whole_number(child(node, key), field) for key, field in value.items())
    return isinstance(value, list) and any(has_set_with_whole_number(child(node, 0), item) for item in value)


def unchanged_set_of_numbers(difference):
    def is_known(node, old, new):
        return old == new and has_set_with_whole_number(node, old)

    values = immutable_values(difference, difference.real, difference.ours)
    return values and all(is_known(*value) for value in values)


def immutable_default_with_null(difference):
    def is_known(cause):
        way = list(way_to(cause, difference.spec, {"spec": difference.sent}))
        return any(sent is ABSENT and has_null_field(node.get("default")) for node, sent in way)

    values = immutable_values(difference, difference.real, difference.ours)
    return values and all(old == new for _node, old, new in values) and all(map(is_known, causes(difference.real)))


def has_null_field(value):
    if isinstance(value, dict):
        return None in value.values() or any(map(has_null_field, value.values()))
    return isinstance(value, list) and any(map(has_null_field, value))


def changed_immutable_object(difference):
    def is_known(_node, old, new):
        return isinstance(old, dict) and isinstance(new, dict) and old.keys() != new.keys()

    values = immutable_values(difference, difference.ours, difference.real)
    return values and all(is_known(*value) for value in values)


def only_kubernetes_refuses(difference, is_known):
    """`is_known` gets each cause's message, the schemas on the way to its field, and the steps between them."""
    if not difference.title.startswith("CRD: Kubernetes 422, Coracle 201"):
        return False
    for cause in causes(difference.real):
        way, steps = [difference.spec], re.findall(r"\.(?:properties\[(\w+)\]|([\w-]+))", cause.get("field", "").partition("properties[spec]")[2])
        for name, keyword in steps:
            found = way[-1].get("properties", {}).get(name) if name else way[-1].get(keyword)
            way.append(found if isinstance(found, dict) else {})
        if not is_known(cause["message"], way, [keyword for _, keyword in steps]):
            return False
    return True


def default_in_items(difference):
    def is_known(_message, way, steps):
        return any(node.get("type") == "object" and steps[at] == "items" and "default" in steps[at:] for at, node in enumerate(way[:-1]))

    return only_kubernetes_refuses(difference, is_known)


def default_set_of_numbers(difference):
    def is_known(message, way, steps):
        is_the_rule = message.endswith("failed rule: self == oldSelf")
        return is_the_rule and steps[-1:] == ["default"] and is_set_with_whole_number(way[-2], way[-2].get("default"))

    return only_kubernetes_refuses(difference, is_known)


def old_self_in_items(difference):
    def is_known(message, way, steps):
        in_items = any(node.get("type") == "object" and step == "items" for node, step in zip(way, steps))
        return in_items and "oldSelf cannot be used on the uncorrelatable portion" in message

    return only_kubernetes_refuses(difference, is_known)


def costly_comparison(difference):
    def is_known(message, way, _steps):
        if not way[1:]:
            return "estimated rule cost total for entire OpenAPIv3 schema exceeds budget" in message
        is_rule = lambda node: node.get("type") == "string" and node.get(X + "validations") == [{"rule": "self == oldSelf"}]
        return "cost" in message and any(map(is_rule, way)) and any(node.get("additionalProperties") is True for node in way)

    return only_kubernetes_refuses(difference, is_known)


# Differences for which a pattern would hide faults. Each function has to explain all that differs between the two answers.
RARE = {
    emptied_map: "an apply that empties a map or a list leaves its default or nothing in 1.34, but not in 1.36.0",
    emptied_map_with_invalid_default: "1.34 gives an emptied map its default, and then refuses the apply if that default is invalid",
    emptied_map_that_needs_fields: "Coracle refuses an apply that empties a map with `required` or `minProperties`; 1.34 defaults or drops the map",
    managers_of_emptied_list: "if an emptied list gets its default, its other managers keep it in 1.34, and lose it in Coracle",
    applied_null: "an applied null removes a nullable object with an unowned field in 1.34; Coracle keeps null",
    item_with_null_key: "1.34 keeps an item that was applied with a null in its key, although its manager has dropped the list; Coracle removes it",
    null_in_default: "both drop a null in a map's default, but 1.34 records a manager for it",
    refused_null_in_default: "1.34 refuses a null inside a default that has replaced the client's null; Coracle drops it",
    constraint_with_null_in_default: "both drop a null in a default, but 1.34 checks `enum` and `minProperties` before that, and Coracle afterward",
    unchanged_set_of_numbers: "in the rules of 1.34, a set of numbers that has a whole number does not equal itself",
    default_set_of_numbers: "1.34 compares a default with itself, so it refuses a CRD with such a set as the default of an immutable field",
    immutable_default_with_null: "both drop a null in a default, but 1.34 checks `self == oldSelf` before that, so an unchanged default fails",
    changed_immutable_object: "Coracle compares objects in rules more strictly",
    default_in_items: "Kubernetes checks a default in the `items` of an object, which no value can get",
    old_self_in_items: "Kubernetes refuses `oldSelf` in the `items` of an object, where no rule can run",
    costly_comparison: "1.34 finds `self == oldSelf` too costly on a string below `additionalProperties: true`",
}


class Comparison:
    def __init__(self, servers):
        self.servers, self.codes, self.counts, self.examples = servers, collections.Counter(), collections.Counter(), {}

    def send(self, what, context, method, path, body, kind="json", last=(None, None)):
        """Returns the code and both answers, or (None, None) after a difference. An update takes its resourceVersion from `last`."""
        bodies = [body | {"metadata": old["metadata"]} if old and method == "PUT" else body for old in last]
        (code, real), (our_code, ours) = (server.send(method, path, body, kind) for server, body in zip(self.servers, bodies))
        self.codes[code] += 1
        results = [answer.get("message") or stored(answer) for answer in (real, ours)]
        if code != our_code:
            message = re.sub(r'"[^"]*"|\S*[.\[/]\S*|\d+', "_", str(results[code < 300]).split(" is invalid: ")[-1].lstrip("[").split(", spec")[0])
            title = f"{what}: Kubernetes {code}, Coracle {our_code}: {message[-60:]!r}"
        elif code < 300 and what != "CRD" and results[0] != results[1]:
            title = f"{what}: other {next(part for part in results[0] if results[0][part] != results[1][part])}"
        else:
            return code, (real, ours)
        lines = {"input": context, "before": last[0] and stored(last[0]), "Kubernetes": results[0], "Coracle": results[1]}
        shown = {name: line for name, line in lines.items() if line and (what != "CRD" or name == "input" or isinstance(line, str))}
        report = "\n  ".join([title] + [f"{name}: {json.dumps(line, ensure_ascii=False)}" for name, line in shown.items()])
        reason = next((reason for pattern, reason in KNOWN.items() if re.search(pattern, report, re.S)), None)
        spec, sent = (context, None) if what == "CRD" else (context[0], context[-1])
        difference = Difference(title, spec, sent, last[0], real, ours)
        reason = reason or next((reason for explains, reason in RARE.items() if explains(difference)), None)
        self.counts[reason or title] += 1
        if not reason:
            self.examples[title] = min(self.examples.get(title, report), report, key=len)
        return None, None

    def define(self, spec, query=""):
        """Returns the new group, if both servers accept the CRD."""
        group = f"g{self.codes.total()}.example.test"
        version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}
        body = {"group": group, "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"}, "versions": [version]}
        code, _ = self.send("CRD", spec, "POST", CRDS + query, {"metadata": {"name": f"things.{group}"}, "spec": body})
        return group if code == 201 else None

    def things(self, group):
        path = f"/apis/{group}/v1/things"
        until(f"{group} is served", lambda: all(server.send("GET", path)[0] == 200 for server in self.servers))
        return path, {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "x"}}

    def delete(self, path):
        for server in self.servers:
            server.send("DELETE", path)

    def writes(self, group, spec):
        path, head = self.things(group)
        for _ in range(12):
            last = (None, None)
            for _ in range(10):
                verb = pick(["apply", "apply", "update", "merge"] if last[0] else ["apply", "create"])
                kinds = {"create": "POST json", "update": "PUT json", "merge": "PATCH merge-patch+json", "apply": "PATCH apply-patch+yaml"}
                (method, kind), body = kinds[verb].split(), head | {"spec": value(spec)}
                query = f"?fieldManager={pick('mn')}" + pick(["", "&force=true" if verb == "apply" else "&fieldValidation=Strict"])
                target = path + ("" if verb == "create" else "/x") + query
                code, answers = self.send(verb, [spec, query, body["spec"]], method, target, body, kind, last)
                if code is None:
                    break
                last = answers if code < 300 else last
            self.delete(f"{path}/x")

    def evaluations(self, group, rules):
        path, head = self.things(group)
        for name, rule in rules.items():
            for _ in range(12):
                fields = {"i": pick(INTEGERS), "d": pick(NUMBERS), "s": pick(TEXTS + PARSED), "t": pick(TEXTS)} | pick([{}, {"o": 0}])
                fields["l"] = random.choices(INTEGERS, k=random.randint(0, 4))
                self.send("rule", [rule[X + "validations"], fields], "POST", path + "?dryRun=All&fieldManager=m", head | {"spec": {name: fields}})

    def round(self):
        rules = {f"r{number}": rule for number in range(100) if self.define(rule := ruled(), "?dryRun=All")}
        groups = {self.define(spec := schema(pick([1, 2, 3]), "object")): spec for _ in range(40)}
        groups[self.define({"type": "object", "properties": rules})] = None
        groups.pop(None, None)
        # Kubernetes delays each create in a CRD's first five seconds, so these requests come in between.
        for _ in range(600):
            spec, word = copy.deepcopy(schema(pick([0, 1, 2]))), pick(list(MISPLACED))
            pick(list(nodes(spec)))[word] = pick(MISPLACED[word])
            self.define(spec, "?dryRun=All")
        for group, spec in groups.items():
            self.writes(group, spec) if spec else self.evaluations(group, rules)
        for group in groups:
            self.delete(f"{CRDS}/things.{group}")


def start(coracle, processes):
    def run(program, arguments):
        log = open(os.path.basename(program) + ".log", "w")
        processes.append(subprocess.Popen([program, *arguments.split()], stdout=log, stderr=log, env=os.environ | {"HOME": os.getcwd()}))

    prepare = "ip link set lo up && echo secret,admin,admin,system:masters >tokens && openssl req -x509 -nodes -subj /CN=x -keyout key -out crt"
    subprocess.run(prepare, shell=True, check=True, capture_output=True)
    run("etcd", "--unsafe-no-fsync")
    run("kube-apiserver", """--etcd-servers http://127.0.0.1:2379 --advertise-address 192.0.2.1 --token-auth-file tokens --tls-cert-file crt
        --tls-private-key-file key --service-account-issuer https://x --service-account-key-file crt --service-account-signing-key-file key""")
    run(coracle, "up --memory --nodes 0 --docker off --host-network off --listen 127.0.0.1:7443 --kubeconfig kubeconfig")
    until("Coracle has started", lambda: os.path.getsize("kubeconfig"))
    user = json.loads(subprocess.check_output("kubectl --kubeconfig kubeconfig config view --raw -o json".split()))["users"][0]["user"]
    with open("client", "wb") as client:
        has_certificate = client.write(b"".join(base64.b64decode(user.get(f"client-{part}-data", "")) for part in ["certificate", "key"]))
    servers = [Server(6443, "secret"), Server(7443, user.get("token"), "client" if has_certificate else None)]
    until("both servers answer", lambda: all(server.send("GET", "/api/v1/namespaces/default")[0] == 200 for server in servers))
    return servers


def main(coracle, requests=100_000, seed=None):
    if "CORACLE_IN_NAMESPACE" not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], os.environ | {"CORACLE_IN_NAMESPACE": "1"})
    coracle, processes, seed = os.path.abspath(coracle), [], int(seed or time.time())
    print(f"seed {seed}", flush=True)
    random.seed(seed)
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        try:
            comparison = Comparison(start(coracle, processes))
            while comparison.codes.total() < int(requests):
                comparison.round()
        finally:
            for process in processes:
                process.kill()
                process.wait()
    for title, count in sorted(comparison.counts.items()):
        print(f"{count} times {comparison.examples.get(title, f'known: {title}')}")
    print(f"{comparison.codes.total()} requests; Kubernetes' codes: {dict(comparison.codes)}; {len(comparison.examples)} new kinds of differences")
    return bool(comparison.examples)


sys.exit(main(*sys.argv[1:]) if 2 <= len(sys.argv) <= 4 else __doc__)
