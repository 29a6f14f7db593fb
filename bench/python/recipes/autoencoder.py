"""The recipe of `vae` in pytorch/examples: 400 hidden and 20 latent units, a summed loss, Adam."""

import sys

import torch
from digits import digits
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

seed, batch_size = int(sys.argv[1]), 128 // int(sys.argv[2])
torch.manual_seed(seed)
train, test = digits(8000, 0), digits(2000, 1)
encoder = nn.Sequential(nn.Flatten(), nn.Linear(784, 400), nn.ReLU(), nn.Linear(400, 2 * 20))
decoder = nn.Sequential(nn.Linear(20, 400), nn.ReLU(), nn.Linear(400, 784))
model = nn.ModuleList([encoder, decoder])


def negative_bound(images):
    mean, log_variance = encoder(images).chunk(2, 1)
    logits = decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp())
    divergence = (mean.square() + log_variance.exp() - log_variance - 1).sum() / 2
    return divergence + binary_cross_entropy_with_logits(logits, images.flatten(1), reduction="sum")


inner = torch.optim.Adam(model.parameters(), lr=1e-3)
loader = torch.utils.data.DataLoader(train, batch_size, shuffle=True)
for _ in range(10):
    for images, _labels in loader:
        inner.zero_grad()
        loss = negative_bound(images)
        loss.backward()
        inner.step()
with torch.no_grad():
    print(f"held-out loss {negative_bound(test.tensors[0]) / len(test):.4f}")
