# What deploy/image.sh makes, for those who have a builder:
#   docker build -f deploy/Dockerfile -t raftmq:latest .
# Not built in this project's tests: those machines have no registry to take the base image from.
FROM rust:1-bookworm AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends libclang-dev python3 ca-certificates
WORKDIR /src
COPY . .
# For backups in object stores: --build-arg FEATURES=object-store
ARG FEATURES=
RUN cargo build --release --locked -p raftmq --features "$FEATURES" \
    && deploy/image.sh target/release/raftmq /image

FROM scratch
COPY --from=build /image /
# A number: Kubernetes checks runAsNonRoot only against numbers.
USER 10001:10001
WORKDIR /data
ENTRYPOINT ["/usr/bin/raftmq"]
