# This workflow is checked with actionlint, but it has not run yet. The tests have only ever run on Debian.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The tests of updates export earlier releases from the history.
          persist-credentials: false

      - name: Prepare the runner
        run: |
          # Images and the disks of lab machines need about 15 GiB.
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache
          # Test nodes run in network namespaces. Docker's firewall drops their packets,
          # and they cannot reach the host's stub resolver.
          sudo systemctl stop docker.socket docker.service
          sudo iptables -P FORWARD ACCEPT
          sudo ln -sf /run/systemd/resolve/resolv.conf /etc/resolv.conf
          # Some tests run programs of the checkout as an unprivileged user. git refuses another user's repository.
          chmod o+x "$HOME"
          sudo git config --system --add safe.directory "$GITHUB_WORKSPACE"
          sudo git config --system --add safe.directory "$GITHUB_WORKSPACE/.git"

      - run: sudo .ci/run

      - if: failure()
        run: sudo tar -czf logs.tar.gz --ignore-failed-read build/test-results build/production
      - if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: logs-${{ matrix.runner }}
          path: logs.tar.gz
