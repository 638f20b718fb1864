"""A reliable connection between two workers over the first RDMA device, with pyverbs."""

import time

from pyverbs.addr import GID, AHAttr, GlobalRoute
from pyverbs.cq import CQ
from pyverbs.device import Context, get_device_list
from pyverbs.libibverbs_enums import ibv_access_flags, ibv_mtu, ibv_qp_type, ibv_wc_status, ibv_wr_opcode
from pyverbs.mr import MR
from pyverbs.pd import PD
from pyverbs.qp import QP, QPAttr, QPCap, QPInitAttr
from pyverbs.wr import SGE, SendWR

ACCESS = (
    ibv_access_flags.IBV_ACCESS_LOCAL_WRITE
    | ibv_access_flags.IBV_ACCESS_REMOTE_READ
    | ibv_access_flags.IBV_ACCESS_REMOTE_WRITE
)
#: Soft-RoCE lists the device's IPv4 address after its link-local one.
GID_INDEX = 1


class Connection:
    def __init__(self, node):
        self._context = Context(name=get_device_list()[0].name.decode())
        self._domain, self._completions = PD(self._context), CQ(self._context, 4)
        queues = {"scq": self._completions, "rcq": self._completions}
        self._pair = QP(self._domain, QPInitAttr(qp_type=ibv_qp_type.IBV_QPT_RC, cap=QPCap(), **queues))
        own = self._pair.qp_num, str(self._context.query_gid(1, GID_INDEX))
        number, gid = node.allgather(own)[1 - node.rank]
        attributes = QPAttr()
        attributes.dest_qp_num, attributes.qp_access_flags = number, ACCESS
        attributes.max_rd_atomic = attributes.max_dest_rd_atomic = 1
        attributes.timeout, attributes.retry_cnt, attributes.path_mtu = 18, 7, ibv_mtu.IBV_MTU_4096
        attributes.ah_attr = AHAttr(is_global=1, gr=GlobalRoute(dgid=GID(gid), sgid_index=GID_INDEX))
        self._pair.to_rts(attributes)
        node.barrier()

    def register(self, memory):
        return MR(self._domain, memory.nbytes, ACCESS, address=memory.ctypes.data)

    def read(self, local, address, key):
        self._transfer(ibv_wr_opcode.IBV_WR_RDMA_READ, local, address, key)

    def write(self, local, address, key):
        self._transfer(ibv_wr_opcode.IBV_WR_RDMA_WRITE, local, address, key)

    def _transfer(self, opcode, local, address, key):
        request = SendWR(opcode=opcode, num_sge=1, sg=[SGE(local.address, local.nbytes, local.handle.lkey)])
        request.set_wr_rdma(key, address)
        self._pair.post_send(request)
        deadline = time.monotonic() + 60
        while not (completions := self._completions.poll(1)[1]):
            assert time.monotonic() < deadline, "the transfer did not complete"
            time.sleep(0.001)
        assert completions[0].status == ibv_wc_status.IBV_WC_SUCCESS, completions[0]
