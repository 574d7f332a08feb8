# Generated from xtask/src/images/recipe.rs by `cargo xtask generate`. Do not edit.
#
#   docker build --target operator --tag getvpn/operator .
#
# `xtask/install` builds all targets and installs them.

FROM docker.io/library/rust:1.95.0-slim-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends make nftables
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo xtask build && cargo xtask images --programs target/programs --unpack /images \
    && cp target/programs/kubectl-getvpn /images

FROM scratch AS plugin
COPY --from=build /images/kubectl-getvpn /

FROM scratch AS keyserver
COPY --from=build /images/keyserver /
LABEL org.opencontainers.image.title="getvpn keyserver"
LABEL org.opencontainers.image.description="Cooperative key server for GET VPN groups"
LABEL org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/bin:/bin
USER 65532:65532
ENTRYPOINT ["/usr/bin/keyserver"]

FROM scratch AS operator
COPY --from=build /images/operator /
LABEL org.opencontainers.image.title="getvpn operator"
LABEL org.opencontainers.image.description="Kubernetes operator for GET VPN groups"
LABEL org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/bin:/bin
USER 65532:65532
ENTRYPOINT ["/usr/bin/operator"]

FROM scratch AS gm-sidecar
COPY --from=build /images/gm-sidecar /
LABEL org.opencontainers.image.title="getvpn gm-sidecar"
LABEL org.opencontainers.image.description="GET VPN group member"
LABEL org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/bin:/bin
USER 0:0
ENTRYPOINT ["/usr/bin/gm-sidecar"]
