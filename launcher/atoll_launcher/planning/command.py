"""Defines the command `atoll plan` (docs/size/planning.md)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from atoll.system.options import PLANS


@click.command(
    options_metavar="--model MODEL --gpus GPUS --sites N --link RATE --tokens N [OPTIONS]",
    epilog="QUESTION gives the same in words. Whatever is left out is derived, and printed as "
    "assumed. The other methods are shown beside the one named, each as it is usually used. "
    "With --mtbf or --speeds: the goodput of islands that are lost, come back and differ in speed; "
    "model and network may be left out then, and exchanges take no time. "
    "docs/size/planning.md has the models, the file's format and what to expect of the numbers.",
)
@click.argument("words", metavar="[QUESTION]", nargs=-1)
@click.option(
    "--model",
    metavar="MODEL",
    help="Its size (8B; 30B-A3B with experts), its name on the Hugging Face hub, or its "
    "config.json or folder.",
)
@click.option(
    "--gpus",
    "--gpu",
    metavar="GPUS[,HOST]",
    multiple=True,
    help="The GPUs of each site: 8xH100, 4xA100-40GB; 8xH100,1TB also checks the host's memory.",
)
@click.option(
    "--islands", "--sites", type=int, metavar="N", help="Number of islands, up to 10,000."
)
@click.option(
    "--link",
    metavar="RATE[,RTT]",
    help="Each island's bandwidth and the round-trip time: 200mbit; 1gbit,30ms; or UP/DOWN,RTT.  "
    "[default RTT: 80ms]",
)
@click.option(
    "--tokens",
    metavar="N",
    help="Tokens of the whole run: 20B. With --node, a value up to 1M counts as --pass-tokens.  "
    "[default: 20 a parameter]",
)
@click.option(
    "--batch",
    metavar="N",
    help="Tokens of a step, of all sites together: 2M, 512x4096.  [default: usual for the run]",
)
@click.option("--length", metavar="N", help="Tokens of a sequence.  [default: 4096]")
@click.option(
    "--mfu",
    metavar="SHARE",
    help="Part of the GPUs' peak that a step uses.  [default: 40%; A100 50%]",
)
@click.option(
    "--rehearsal",
    type=Path,
    metavar="FILE",
    help="Take the run and its times from `atoll rehearse --json`.",
)
@click.option("--trained", metavar="N", help="Parameters that are not frozen, as with LoRA: 40M.")
@click.option("--lora", type=int, metavar="RANK", help="Train a LoRA on all linear layers: 16.")
@click.option(
    "--base",
    type=click.Choice(["fp32", "bf16", "int8", "nf4"]),
    help="Format of the frozen weights.  [default: bf16 if at most a tenth is trained, else fp32]",
)
@click.option(
    "--trial",
    nargs=2,
    metavar="ALONE ISLANDS",
    help="The results of the two short runs that the answer names: final losses, or events files.",
)
@click.option("--egress", metavar="PRICE", help="Dollars for a GB sent.  [default: 0.09]")
@click.option("--methods", is_flag=True, help="Also show the table of methods.")
@click.option("--params", metavar="N", help="Parameters of the model: 10e9, 2.5B, 125M.")
@click.option("--layers", type=int, metavar="N", help="Transformer blocks of the model.")
@click.option("--step-s", type=float, metavar="S", help="Seconds of an inner step, if measured.")
@click.option(
    "--links", type=Path, metavar="FILE", help="Network as sites or a matrix, in .toml or .json."
)
@click.option(
    "--method",
    metavar="METHOD",
    help="data-parallel, diloco, streaming, sparseloco or noloco.  [default: Auto's answer]",
)
@click.option("--codec", metavar="NAME", help="Wire encoding: fp32, int8, fp4, ...")
@click.option("--plan", metavar="PLAN", help=f"All-reduce algorithm: {', '.join(PLANS)}.")
@click.option("--every", type=int, metavar="STEPS", help="Steps between two exchanges.")
@click.option("--overlap", type=int, metavar="STEPS", help="Steps that an exchange may take.")
@click.option(
    "--fragment-layers",
    type=int,
    metavar="N",
    help="Layers in a fragment of streaming.  [default: 3]",
)
@click.option(
    "--kept",
    type=int,
    metavar="K",
    help="Values that sparseloco keeps out of every 4,096.  [default: 64]",
)
@click.option(
    "--bits",
    type=float,
    metavar="BITS",
    help="Bits sent per parameter on each link, overhead included; replaces --codec and --plan.",
)
@click.option(
    "--start",
    type=click.Choice(["step", "layer"]),
    help="When exchanges start: after the step, or layer by layer.  [default: step; with --bits "
    "layer]",
)
@click.option(
    "--mtbf",
    metavar="TIME",
    help="Mean time between two losses of one island: 6h; several, 6h,1h,10min, give a row each.",
)
@click.option(
    "--restart", metavar="TIME", help="Time until a lost island trains again.  [default: 3min]"
)
@click.option(
    "--speeds",
    metavar="LIST",
    help="Relative speeds of the islands: 1,1,0.6,1; the list repeats for more islands.",
)
@click.option(
    "--pause",
    metavar="TIME",
    help="Pause of data parallelism when an island is lost or joins.  [default: 300ms]",
)
@click.option(
    "--prices",
    type=Path,
    metavar="FILE.csv",
    help="Find the cheapest fleet in this table: name,price,step_s,rate,rtt[,count,mtbf,egress].",
)
@click.option(
    "--by", metavar="WHEN", help="The fleet's deadline: 36h, monday, 'mon 9:00', 2027-03-01."
)
@click.option("--quorum", is_flag=True, help="The fleet's rounds do not wait for slow islands.")
@click.option(
    "--node",
    metavar="GPUS[,HOST]",
    help="Say instead whether each method fits an island's memory: 8xH100, 8x80GB, 8x80GB,1TB.",
)
@click.option(
    "--pass-tokens", metavar="N", help="Tokens of one pass on one GPU.  [default: one sequence]"
)
@click.option(
    "--vocabulary", metavar="N", help="Distinct tokens.  [default: the model's, or by its size]"
)
@click.option("--recompute", is_flag=True, help="Layers recompute their activations.")
@click.option("--ddp", is_flag=True, help="GPUs hold the whole model, without FSDP2.")
@click.option("--zero", type=int, metavar="STAGE", help="GPUs use DeepSpeed's ZeRO 0 to 3.")
@click.option("--offload", is_flag=True, help="With --zero: the optimizer is on the host.")
@click.option(
    "--outside-params", metavar="N", help="Parameters outside the blocks, such as embeddings."
)
@click.option(
    "--steps",
    metavar="N",
    help="Steps per island; with --prices, the total over all islands.  [default: from --tokens, "
    "or 10000]",
)
@click.option(
    "--mtu",
    type=int,
    default=1500,
    show_default=True,
    help="Packet size, to account for TCP/IP headers; 0: the bandwidths already exclude them.",
)
@click.option(
    "--target",
    type=float,
    metavar="SHARE",
    help="Compute utilization that is good enough.  [default: 0.95]",
)
@click.option(
    "--rates", is_flag=True, help="Show the bandwidths needed for 50 to 99 % utilization."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def plan(words: tuple[str, ...], as_json: bool, **options: Any) -> None:
    """Say whether several sites pay: hours, cost in loss, memory, bytes, and what would help."""
    from atoll_launcher.planning.modes import run

    run(options, words, as_json=as_json)
