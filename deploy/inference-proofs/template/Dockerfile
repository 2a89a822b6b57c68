# Obelysk and its adapter. Build it in the benchmark's repository, from a clean checkout:
#   docker build -f systems/@NAME@/Dockerfile --build-arg IPROOFS_ADAPTER_COMMIT="$(git rev-parse HEAD)" \
#     --build-arg IPROOFS_ADAPTER_DIRTY="$([ -z "$(git status --porcelain)" ] && echo false || echo true)" systems
# Only the first stage uses the network. The image runs offline, on a read-only root, as user 10001.

# The digest is that of rust:@RUST@-slim-trixie, which is Debian 13.
FROM docker.io/library/rust@@BASE_DIGEST@ AS fetch
# Use the image's compiler, and fail instead of downloading another.
ENV RUSTUP_TOOLCHAIN=@RUST@ RUSTUP_AUTO_INSTALL=0
# The versions are those in the package index of Debian 13.8; `apt-cache policy` shows their successors.
# A hosted job runs the benchmark's harness in this image, with git, Python 3.13, strace and uv.
RUN apt-get update && apt-get install --yes --no-install-recommends \
        g++=4:14.2.0-1 \
        git=1:2.47.3-0+deb13u1 \
        python3=3.13.5-1 \
        python3-pip=25.1.1+dfsg-1 \
        strace=6.13+ds-1 \
    && rm -rf /var/lib/apt/lists/*
COPY @NAME@/inputs.lock @NAME@/requirements.txt /opt/iproofs/
RUN python3 -m pip install --no-cache-dir --no-deps --require-hashes --target=/opt/wheels \
        --requirement=/opt/iproofs/requirements.txt --report=/opt/iproofs/wheels.json
ADD --keep-git-dir=true @SOURCE_URL@ /src
WORKDIR /src
RUN [ "$(git rev-parse HEAD)" = @COMMIT@ ] \
    && [ "sha256:$(git archive --format=tar HEAD | sha256sum | head -c 64)" = @SOURCE_DIGEST@ ] \
    && cargo fetch --locked

FROM fetch
RUN --network=none cargo build --locked --offline --release --bin obelysk \
    && mv target/release/obelysk /usr/local/bin/ && rm -rf target
COPY @NAME@/entrypoint @NAME@/inputs.py @NAME@/weights.py /opt/obelysk/
RUN --network=none useradd --uid 10001 --no-create-home adapter \
    && python3 /opt/obelysk/inputs.py /opt/iproofs/inputs.lock /opt/iproofs/wheels.json Cargo.lock >/opt/iproofs/inputs.json
ARG IPROOFS_ADAPTER_COMMIT=unknown
ARG IPROOFS_ADAPTER_DIRTY=true
ENV IPROOFS_ADAPTER_COMMIT=${IPROOFS_ADAPTER_COMMIT} IPROOFS_ADAPTER_DIRTY=${IPROOFS_ADAPTER_DIRTY}
ENV OBELYSK_SYSTEM=@NAME@ OBELYSK_COMMIT=@COMMIT@
ENV OBELYSK_WORKLOAD=@WORKLOAD@ OBELYSK_SECURITY=@SECURITY@
# NVRTC compiles the GPU kernels. The host provides the driver.
ENV LD_LIBRARY_PATH=/opt/wheels/nvidia/cuda_nvrtc/lib NVIDIA_DRIVER_CAPABILITIES=compute,utility
ENV PATH=${PATH}:/opt/wheels/bin PYTHONPATH=/opt/wheels PYTHONDONTWRITEBYTECODE=1
USER 10001
ENTRYPOINT ["python3", "/opt/obelysk/entrypoint"]
