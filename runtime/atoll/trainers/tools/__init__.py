"""The launcher adapts the tools around a trainer with these modules, which import no tool."""
