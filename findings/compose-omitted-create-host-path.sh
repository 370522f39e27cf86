#!/usr/bin/env bash
# Docker Compose 2.40.1 and 5.5.1: in the output of `config`, `bind: {}` has opposite meanings.
#
# Version 2 omits `create_host_path: false`, and version 5 omits `true`. A program that reads the model must know which one has
# printed it, or it may replace a missing directory with an empty one. It needs micromamba. Seen:
#
#   2.40.1 prints bind: {} for false
#   5.5.1 prints bind: {} for true
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
seen=$(for package in docker-compose==2.40.1 docker-compose==5.5.1; do
  version=${package#*==}
  micromamba create --quiet --yes --prefix "$dir/$version" --channel conda-forge "$package" >/dev/null
  for flag in false true; do
    echo "services: {a: {image: a, volumes: [{type: bind, source: /a, target: /a, bind: {create_host_path: $flag}}]}}" >compose.yaml
    [[ $("$version/bin/docker-compose" -p finding config) != *"bind: {}"* ]] || echo "$version prints bind: {} for $flag"
  done
done)
echo "$seen"
[ "$seen" = $'2.40.1 prints bind: {} for false\n5.5.1 prints bind: {} for true' ]
