"""Short scripts that run both on lab nodes and in the simulation, to hold the stand-ins to the real parts."""
