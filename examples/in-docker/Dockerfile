FROM debian:13-slim
RUN apt-get update && apt-get install -y --no-install-recommends \
    ca-certificates docker.io docker-cli docker-buildx docker-compose iproute2 nftables
COPY coracle start /usr/local/bin/
ENTRYPOINT ["/usr/local/bin/start"]
CMD ["up", "--listen", "0.0.0.0:6443"]
