#!/bin/bash
# Builds an image with buildah, and writes it to FOLDER/NAME as an archive for `docker load`.
#
#   image.sh FOLDER/NAME DEBIAN_ROOT TORCH [CORE]
#
# `train` is ops/Dockerfile with app/, and `instance` is instance.Dockerfile. They need no registry:
# the two images of Python are made from DEBIAN_ROOT, with Debian's Python and this machine's
# certificate authorities. TORCH is the wheel that this machine's pip finds. CORE is a
# libatoll_core.a, which saves compiling it. FOLDER keeps the layers for the next run.
set -euo pipefail
archive=$(realpath -m "$1") debian=$(realpath "$2") torch=$3 core=${4:-}
folder=${archive%/*} name=${archive##*/} here=$(dirname "${BASH_SOURCE[0]}")
export BUILDAH_ISOLATION=chroot
buildah() { command buildah --root "$folder/storage" --runroot "$folder/run" "$@"; }
mkdir -p "$folder/given"

# base NAME FROM PACKAGES...
base() {
    buildah inspect --type image "$1" &> /dev/null && return
    local container authorities=/usr/local/share/authorities.crt
    container=$(buildah from --pull-never "$2")
    if [ "$2" = scratch ]; then
        buildah add --quiet "$container" "$debian" /
        buildah add --quiet "$container" /etc/ssl/certs/ca-certificates.crt $authorities
        buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin --env PIP_CERT=$authorities \
            --env SSL_CERT_FILE=$authorities "$container"
    fi
    buildah run "$container" sh -ec "apt-get update -qq
        apt-get install -y -qq --no-install-recommends ${*:3} > /dev/null
        rm -f /usr/lib/python3*/EXTERNALLY-MANAGED; apt-get clean"
    buildah commit --quiet --rm "$container" "$1"
}
slim=docker.io/library/python:3.12-slim-bookworm
base $slim scratch python3-pip python-is-python3
base docker.io/library/python:3.12-bookworm $slim g++ make libssl-dev python3-dev

python3 -m pip download --quiet --no-deps --only-binary :all: --python-version 3.11 \
    --dest "$folder/given" "$torch"
options=(--build-arg TORCH="/given/$(basename "$folder"/given/torch-*.whl)")
if [ -n "$core" ]; then
    cp "$core" "$folder/given/core.a"
    options+=(--env SKBUILD_CMAKE_DEFINE=ATOLL_BUILT_CORE=/given/core.a)
fi
case $name in
    train) options+=(-f ops/Dockerfile --build-context app="$here/app" --build-arg TORCH_BACKEND=cpu) ;;
    instance) options+=(-f "$here/instance.Dockerfile" --build-arg SKYPILOT) ;;
esac
printf '%s\n' '**/__pycache__' '**/*.so' > "$folder/ignored"
buildah build --pull-never --layers --ignorefile "$folder/ignored" --volume "$folder/given:/given:ro" \
    "${options[@]}" -t "$name" .

built=$(buildah images --quiet --no-trunc "$name")
[ "$built" != "$(cat "$archive.id" 2> /dev/null)" ] || exit 0
# With this command, the image also serves as the one that holds a pod's namespaces.
container=$(buildah from --pull-never "$name")
buildah config --cmd 'sleep infinity' "$container"
rm -f "$archive.new"
buildah commit --quiet --rm "$container" "docker-archive:$archive.new:$name:latest"
mv "$archive.new" "$archive"
echo "$built" > "$archive.id"
