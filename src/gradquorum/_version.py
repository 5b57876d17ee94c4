"""The single source of the package version. The build reads it from this file."""

__version__ = "0.15.0.dev0"
"""The version of the package."""
