"""Tests that need no root, server, compiler or torch. The folders mirror the source."""
