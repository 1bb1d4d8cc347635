"""Configure Django before any test file is imported: REST framework reads the settings at its import."""

import testsupport.frameworks.django_project  # noqa: F401
