"""What the launcher does to the tools around a trainer. These modules import none of them."""
