"""A preprocessor for mdBook. The book has no files outside docs/, so a link to one becomes its path in the repository."""

import json
import posixpath
import re
import sys


def rewrite(node):
    def link(match):
        target = posixpath.normpath(posixpath.join(posixpath.dirname(node["path"]), match[2]))
        return f"{match[1]} (`{target[3:]}`)" if target.startswith("../") else match[0]

    if node.get("content") and node.get("path"):
        node["content"] = re.sub(r"\[([^][]+)\]\((\.\./[^)]+)\)", link, node["content"])
    return node


if sys.argv[1:2] != ["supports"]:
    json.dump(json.load(sys.stdin, object_hook=rewrite)[1], sys.stdout)
