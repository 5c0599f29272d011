import sys

from tests.gpu.kills.campaign import main

if __name__ == "__main__":
    sys.exit(main())
