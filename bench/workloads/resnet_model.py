"""A model with the 161 parameters and 159 buffers of ResNet-50."""

from torch import Tensor, nn


def convolution(num_in: int, num_out: int, size: int, stride: int = 1) -> list[nn.Module]:
    layer = nn.Conv2d(num_in, num_out, size, stride, size // 2, bias=False)
    return [layer, nn.BatchNorm2d(num_out)]


class Bottleneck(nn.Module):
    def __init__(self, num_in: int, width: int, stride: int) -> None:
        super().__init__()
        relu, num_out = nn.ReLU(inplace=True), 4 * width
        layers = [*convolution(num_in, width, 1), relu, *convolution(width, width, 3, stride), relu]
        self.path = nn.Sequential(*layers, *convolution(width, num_out, 1))
        self.side = None
        if num_in != num_out:
            self.side = nn.Sequential(*convolution(num_in, num_out, 1, stride))

    def forward(self, x: Tensor) -> Tensor:
        return self.path(x).add_(self.side(x) if self.side else x).relu_()


def resnet(first: int = 64) -> nn.Sequential:
    """Return ResNet-50 with this many channels in its first layer."""
    layers = [*convolution(3, first, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)]
    num_in = first
    for width, num_blocks in (first, 3), (2 * first, 4), (4 * first, 6), (8 * first, 3):
        for index in range(num_blocks):
            layers.append(Bottleneck(num_in, width, 1 if index or width == first else 2))
            num_in = 4 * width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(num_in, 1000))
