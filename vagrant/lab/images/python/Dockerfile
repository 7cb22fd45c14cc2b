ARG BASE
ARG INSTALLER
FROM $INSTALLER AS download
ARG VERSION
# py-rattler can crash during interpreter shutdown, so the script skips it.
RUN python3 -c "import asyncio, os, rattler; \
    system = rattler.VirtualPackage.detect(); \
    records = asyncio.run(rattler.solve(['conda-forge'], ['python $VERSION.*'], virtual_packages=system)); \
    asyncio.run(rattler.install(records, '/opt/conda', show_progress=False)); \
    os._exit(0)"

FROM $BASE
COPY --from=download /opt/conda /opt/conda
COPY relocate.sh /tmp/
RUN sh /tmp/relocate.sh && rm /tmp/relocate.sh
ARG VERSION
ENV LANG=C.UTF-8 PYTHON_VERSION=$VERSION
CMD ["python3"]
