"""Names of network options that stack files and the command line share."""

from typing import Final

MTU_OPTION: Final = "com.docker.network.driver.mtu"
#: Docker reads its mere presence as true.
ENCRYPTED_OPTION: Final = "encrypted"
