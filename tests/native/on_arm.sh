#!/bin/bash
# Builds the native tests of the codecs, the kernels and the wire for 64-bit ARM, and runs them under
# qemu. They hold the same recorded bits as on x86. Arguments go to GoogleTest.
set -euo pipefail
cd "$(dirname "$0")/../.."

compiler=aarch64-linux-gnu-g++ gtest=/usr/src/googletest/googletest out=build-arm
if ! command -v $compiler qemu-aarch64 | grep -c . | grep -qx 2 || [ ! -d $gtest ]; then
    echo "NOT TESTED: ARM needs a cross-compiler, qemu and GoogleTest's sources. On Debian or Ubuntu:"
    echo "    apt-get install g++-aarch64-linux-gnu qemu-user googletest"
    exit 0
fi
mkdir -p $out

# unit NAME OPTIMIZATION FILE...: compiles the files as one, unless nothing has changed.
unit() {
    local name=$out/$1 level=$2
    shift 2
    objects+=("$name.o")
    if [ -f "$name.o" ] && [ -z "$(find csrc/atoll tests/native -type f -newer "$name.o")" ]; then return; fi
    printf '#include "%s"\n' "$@" > "$name.cpp"
    $compiler -std=c++20 "$level" -DNDEBUG -ffp-contract=off -I . -I csrc -I tests/native \
        -I $gtest -I $gtest/include -c "$name.cpp" -o "$name.o"
}

echo "==> building the native tests for ARM"
objects=()
# Only an optimizer could change the rounding, so these are built as in a release.
for file in csrc/atoll/{codec,kernels}/*.cpp; do
    unit "$(basename "$(dirname "$file")")-$(basename "$file" .cpp)" -O3 "$file"
done
unit base -O0 csrc/atoll/base/*.cpp
unit wire -O0 csrc/atoll/{wire,packing}/*.cpp csrc/atoll/net/handshake.cpp
unit gtest -O0 $gtest/src/gtest-all.cc $gtest/src/gtest_main.cc
unit tests -Og tests/native/{codec_*,kernels,outer,planes,packing,wire,crc32c}_test.cpp
$compiler -static -pthread "${objects[@]}" -o $out/tests 2> $out/link.log || { cat $out/link.log; exit 1; }

echo "==> native tests on ARM"
qemu-aarch64 $out/tests --gtest_brief=1 "$@"
