"""fsspec's own suite."""

import posixpath

import pytest
from fsspec.tests import abstract

import burstbay


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return burstbay.FileSystem()

    @pytest.fixture
    def fs_path(self, here):
        return here

    @pytest.fixture
    def fs_join(self):
        return posixpath.join


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass
