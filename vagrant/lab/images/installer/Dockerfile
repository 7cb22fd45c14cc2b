# A build stage that downloads packages from PyPI and conda-forge.
ARG BASE
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends python3-pip \
    && pip install --break-system-packages py-rattler==0.28.0
