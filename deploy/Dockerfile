# Builds the image that deploy/image.sh assembles:
#   docker build -f deploy/Dockerfile -t raftmq:0.1.0 .
# The project's tests do not build this file, because the test machines cannot pull the base image.
FROM rust:1-bookworm AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends libclang-dev python3 ca-certificates
WORKDIR /src
COPY . .
# For backups in object stores: --build-arg FEATURES=object-store
ARG FEATURES=
RUN ROCKSDB_COMPILE=1 cargo build --profile dist --locked -p raftmq --features "$FEATURES" \
    && deploy/image.sh target/dist/raftmq /image

FROM scratch
COPY --from=build /image /
# The user is numeric because Kubernetes can verify runAsNonRoot only for numeric users.
USER 10001:10001
WORKDIR /data
ENTRYPOINT ["/usr/bin/raftmq"]
