"""The released names of `inverse_cdf`, which samples tokens by given random numbers."""

from p2prl.models.inverse_cdf import interval, uniform
from p2prl.models.inverse_cdf import sample as draw

__all__ = ["draw", "interval", "uniform"]
