#!/bin/sh
# Move Python to /usr/local. Its shared libraries stay in /opt/conda, where they do not shadow Debian's.
set -eu
python=$(basename "$(readlink -f /opt/conda/bin/python3)")
cd /usr/local
rm -rf "lib/$python" /opt/conda/compiler_compat/ld /opt/conda/share/man
mv "/opt/conda/bin/$python" bin/
mv "/opt/conda/lib/$python" lib/
# Extension modules find the libraries relative to their own directory.
mkdir "/opt/conda/lib/$python"
mv "lib/$python/lib-dynload" "/opt/conda/lib/$python/"
ln -s "/opt/conda/lib/$python/lib-dynload" "lib/$python/"
ln -s "/opt/conda/include/$python" include/
ln -s "$python" bin/python3
ln -s python3 bin/python
rm -rf "lib/$python/site-packages/"*
python -m ensurepip --default-pip
# The official images include wheel wherever they include setuptools, which is before Python 3.12.
if [ -d "lib/$python/site-packages/setuptools" ]; then pip install --no-cache-dir 'wheel<0.46'; fi
python -c 'import ctypes, sqlite3, ssl, sys; assert sys.prefix == "/usr/local"'
