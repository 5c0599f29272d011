import sys

from tests.generated.campaign import main

if __name__ == "__main__":
    sys.exit(main())
