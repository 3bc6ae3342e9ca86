"""The parts of `TrainingState`, which holds a rank's weights and optimizer state."""
