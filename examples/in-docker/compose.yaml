# A member with its own Engine, for rootless Docker, Docker Desktop and Colima. Put the `coracle`
# binary for Linux beside this file, and see docs/reference/runtimes.md.
name: coracle
services:
  member:
    build: .
    container_name: coracle
    hostname: coracle
    privileged: true
    init: true
    restart: unless-stopped
    stop_grace_period: 2m
    # List each port that your applications publish.
    ports: ["127.0.0.1:6443:6443", "8080:8080"]
    tmpfs: ["/run:exec"]
    volumes: [home:/root, engine:/var/lib/docker, "${PROJECTS:-.}:/projects"]
    working_dir: /projects
volumes: {home: {}, engine: {}}
