"""The limits that we give to the web servers that a buildpack chooses, so that they accept whatever the router does.

The build job cannot import the router's constants, so a test compares the two.
"""

from __future__ import annotations

HEAD_MAX_BYTES = 48 * 1024
"""The first line and the headers of a request or a response. This is the size of the router's buffer."""
HEADER_COUNT_MAX = 200
"""The router accepts 100 headers, and adds some of its own."""
SILENCE_MAX_S = 3660
"""A minute more than the longest response timeout that a route can have."""
