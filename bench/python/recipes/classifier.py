"""The recipe of `mnist` in pytorch/examples: two convolutions, dropout, Adadelta and StepLR."""

import sys

import torch
from digits import digits
from torch import nn
from torch.nn.functional import cross_entropy

seed, batch_size = int(sys.argv[1]), 64 // int(sys.argv[2])
torch.manual_seed(seed)
train, test = digits(3000, 0), digits(1000, 1)
features = nn.Sequential(
    nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2)
)
head = nn.Sequential(nn.Linear(9216, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, 10))
model = nn.Sequential(features, nn.Dropout(0.25), nn.Flatten(), head)
inner = torch.optim.Adadelta(model.parameters(), lr=1.0)
schedule = torch.optim.lr_scheduler.StepLR(inner, 1, gamma=0.7)
loader = torch.utils.data.DataLoader(train, batch_size, shuffle=True)
for _ in range(4):
    for images, labels in loader:
        inner.zero_grad()
        loss = cross_entropy(model((images - 0.2) / 0.3), labels)
        loss.backward()
        inner.step()
    schedule.step()
with torch.no_grad():
    images, labels = test.tensors
    logits = torch.cat([model.eval()((some - 0.2) / 0.3) for some in images.split(200)])
print(f"held-out loss {cross_entropy(logits, labels):.4f}")
