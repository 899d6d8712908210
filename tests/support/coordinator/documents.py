"""Finds the coordinator's kinds of documents, so that a test of all of them also covers a new one."""

import importlib
import pkgutil
from typing import Any

import quiesce_coordinator
from quiesce_coordinator.cluster_state.document_classes import DocumentClass


def find_document_classes() -> dict[str, DocumentClass[Any]]:
    """Return the document classes that the coordinator's modules define as constants, by name."""
    classes = {}
    for module in pkgutil.walk_packages(quiesce_coordinator.__path__, "quiesce_coordinator."):
        for constant in vars(importlib.import_module(module.name)).values():
            for candidate in constant.values() if isinstance(constant, dict) else [constant]:
                if isinstance(candidate, DocumentClass):
                    classes[candidate.name] = candidate
    return classes
