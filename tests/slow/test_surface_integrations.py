"""The surface of the modules for Lightning and transformers, which are slow to import."""

import unittest

import surface


class Integrations(unittest.TestCase):
    def test_surface_is_as_recorded(self):
        recorded = surface.read()
        if not (present := surface.integrations(recorded)):
            self.skipTest("neither Lightning nor transformers is installed")
        recorded = {title: recorded[title] for title in present}
        self.assertEqual([*surface.broken(recorded, present), *surface.unrecorded(recorded, present)], [])
