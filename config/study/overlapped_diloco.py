# Stored runs of the study name this file. New runs use the strategy overlapped-diloco.
from rscd_nb.algorithms.baselines.overlapped_diloco import OverlappedDiLoCo as OverlappedDiLoCo
