"""Judge a job by its responses under the URLs of its service.

An app need not accept all of its host names. Many allow their own domain, but not the cluster's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from urllib.parse import urlsplit

from discovery.types import Instance
from hostd.types.network import RoutedUrl
from hostd.visits import PageVisit, visit


class JobVisitor:
    """Visits one port of a job. `urls` must not be empty. An empty `path` stands for the path of each URL."""

    def __init__(self, host: str, port: int, urls: Sequence[RoutedUrl], *, path: str = "") -> None:
        self._host, self._port, self._urls, self._path = host, port, urls, path
        self._best_url: RoutedUrl | None = None
        self.is_refused = False
        """Whether the job has refused all names, which it logs as errors."""

    async def visit_all(self, timeout_s: float) -> dict[RoutedUrl, PageVisit]:
        """Visit each URL, but aliases only until one shows a page. Raises `OSError` if the job does not respond."""
        visits: dict[RoutedUrl, PageVisit] = {}
        for url in self._urls:
            if not (url.is_alias and any(seen.is_alias and _is_page(visits[seen]) for seen in visits)):
                visits[url] = await self._visit(self._host, self._port, url, timeout_s)
        return visits

    def choose(self, visits: dict[RoutedUrl, PageVisit]) -> PageVisit:
        """Return the visit that says most about the app, and remember its URL. A refusal must not hide an error."""

        def rank(url: RoutedUrl) -> tuple[bool, bool, bool]:
            seen = visits[url]
            is_turned_away = seen.is_refusal or seen.status == 403 or (300 <= seen.status < 400 and not seen.is_error)
            return not _is_page(seen), not seen.status, is_turned_away

        self._best_url = min(visits, key=rank)
        self.is_refused = visits[self._best_url].is_refusal
        return visits[self._best_url]

    async def revisit(self, timeout_s: float) -> PageVisit | None:
        """Visit only the chosen URL. Return `None` if there is none or it fails, so that another must be chosen."""
        seen = await self._visit(self._host, self._port, self._best_url, timeout_s) if self._best_url else None
        return None if seen is None or seen.is_error else seen

    async def find_regression(
        self, visits: dict[RoutedUrl, PageVisit], peers: Sequence[Instance], timeout_s: float
    ) -> RoutedUrl | None:
        """Return a URL that fails in `visits`, but not in one of `peers`. An app may begin to refuse an alias."""
        has_accepted_name = any(not (seen.is_refusal or seen.is_error) for seen in visits.values())
        responsive_peers = list(peers)
        for url, seen in visits.items():
            if not seen.is_error and (not seen.is_refusal or (url.is_alias and has_accepted_name)):
                continue
            peer_visits = (self._visit(peer.host, peer.port, url, timeout_s) for peer in responsive_peers)
            others = await asyncio.gather(*peer_visits, return_exceptions=True)
            if any(isinstance(other, PageVisit) and _is_better(other, seen) for other in others):
                return url
            # A peer that hangs would delay its own replacement by the timeout for each URL.
            results = zip(responsive_peers, others, strict=True)
            responsive_peers = [peer for peer, other in results if not isinstance(other, TimeoutError)]
        return None

    async def _visit(self, host: str, port: int, url: RoutedUrl, timeout_s: float) -> PageVisit:
        path = self._path or urlsplit(url.url).path or "/"
        try:
            return await visit(host, port, url.url, path, timeout_s=timeout_s)
        except (TimeoutError, ConnectionRefusedError):
            raise
        except OSError:  # nginx can refuse a host name by closing the connection.
            return PageVisit(path=path)


def _is_page(seen: PageVisit) -> bool:
    return 200 <= seen.status < 300


def _is_better(other: PageVisit, failed: PageVisit) -> bool:
    """An API may rightly answer 400, so that is better than a server error, unless it is known to be a refusal."""
    return not (other.is_error or other.host_setting or (other.is_refusal and failed.status < 500))
