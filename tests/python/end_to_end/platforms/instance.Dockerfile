# Stands for a cloud's image and its internet (test_skypilot.py). It has what SkyPilot would install
# on an instance, and in /wheels what the template's setup asks for.
FROM python:3.12-bookworm
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends sudo rsync curl wget patch \
    netcat-openbsd pciutils procps > /dev/null && apt-get clean && : > /etc/apt/sources.list

ARG SKYPILOT
RUN pip install -q --no-cache-dir uv && install -D /usr/local/bin/uv /root/.local/bin/uv \
    && uv venv -q --no-cache --seed /root/skypilot-runtime \
    && uv pip install -q --no-cache --python /root/skypilot-runtime "$SKYPILOT" 'skypilot[remote]' \
        'ray[default]==2.9.3' 'setuptools<70' 'click<8.3'

# uv would download this Python.
RUN version=$(python3 -c 'import platform; print(platform.python_version())') \
    && managed=/root/.local/share/uv/python/cpython-$version-linux-$(uname -m)-gnu \
    && install -D /usr/bin/python3.11 $managed/bin/python3.11 \
    && ln -s /usr/lib /usr/include $managed

ARG TORCH
COPY pyproject.toml /
RUN python3 -c 'import tomllib; data = tomllib.load(open("pyproject.toml", "rb")); \
print(*data["build-system"]["requires"], *data["project"]["dependencies"], sep="\n")' > needs.txt \
    && pip download -q --no-cache-dir --dest /wheels -r needs.txt "$TORCH" s3fs ninja 'cmake>=3.24' \
    && rm /wheels/torch-* && mkdir /etc/uv \
    && printf 'no-index = true\nfind-links = ["/wheels"]\n' > /etc/uv/uv.toml \
    && printf '[global]\nno-index = true\ndisable-pip-version-check = true\n' > /etc/pip.conf
