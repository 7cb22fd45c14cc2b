# Like uv's official image, this image has only the two programs, for `COPY --from`.
ARG INSTALLER
FROM $INSTALLER AS download
RUN pip install --only-binary=:all: --target=/wheel uv

FROM scratch
COPY --from=download /wheel/bin/uv /wheel/bin/uvx /
ENTRYPOINT ["/uv"]
