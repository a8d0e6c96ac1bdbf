"""This module defines the message types of ctnetlink, the netlink protocol of conntrack.

Both the router and the control process use them. They are not in ``conntrack.py``, because that
module depends on ``weftnet.native.conntrack``, which the router must not have to load.

Ref: linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi

#: Looks up one entry, or lists all entries.
GET_ENTRY: Final = uapi.NFNL_SUBSYS_CTNETLINK << 8 | uapi.IPCTNL_MSG_CT_GET
#: Without NLM_F_CREATE, the message "new" only changes an existing entry.
UPDATE_ENTRY: Final = uapi.NFNL_SUBSYS_CTNETLINK << 8 | uapi.IPCTNL_MSG_CT_NEW
DELETE_ENTRY: Final = uapi.NFNL_SUBSYS_CTNETLINK << 8 | uapi.IPCTNL_MSG_CT_DELETE
#: The attributes for the source address and the destination address in a tuple.
ADDRESS_ATTRIBUTES: Final = {
    Family.IPV4: (uapi.CTA_IP_V4_SRC, uapi.CTA_IP_V4_DST),
    Family.IPV6: (uapi.CTA_IP_V6_SRC, uapi.CTA_IP_V6_DST),
}
