# The layout of the official images: the binary's paths, its configuration, its ports, and an entry
# point that takes flags alone. Build from the root of the repository:
#
#   docker build -f packaging/docker/Dockerfile --build-arg GIT_COMMIT=$(git rev-parse --short HEAD) \
#     -t nats-server .

FROM rust:1-slim-bookworm AS build
RUN apt-get update \
 && apt-get install --no-install-recommends -y build-essential \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ARG GIT_COMMIT=
RUN NATS_SERVER_GIT_COMMIT=$GIT_COMMIT cargo build --locked --release --bin nats-server

FROM debian:bookworm-slim
RUN apt-get update \
 && apt-get install --no-install-recommends -y ca-certificates tzdata \
 && rm -rf /var/lib/apt/lists/*
COPY --from=build /src/target/release/nats-server /usr/local/bin/nats-server
COPY LICENSE NOTICE /usr/share/doc/nats-server-rs/
COPY packaging/docker/nats-server.conf /etc/nats/nats-server.conf
COPY packaging/docker/docker-entrypoint.sh /usr/local/bin/docker-entrypoint.sh
# The smaller official image has both in the root: a configuration may be mounted at either place, and
# probes and hooks of the Helm chart call /nats-server.
RUN ln -s /usr/local/bin/nats-server /nats-server \
 && ln -s /etc/nats/nats-server.conf /nats-server.conf
EXPOSE 4222 6222 8222
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["nats-server", "--config", "/nats-server.conf"]
