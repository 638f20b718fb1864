"""The shim coexists with the signal handlers, signal masks and seccomp filters of other libraries."""

from __future__ import annotations

import shutil
import signal

import pytest

SEGFAULT = "ctypes.string_at(8)"


@pytest.mark.parametrize("before", [True, False])
def test_faulthandler_prints_its_traceback_for_a_real_segfault(run, before):
    enable = "import faulthandler; faulthandler.enable()\n"
    ended = run(
        f"""
        {enable if before else ""}
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            helper.set_clock(time.monotonic_ns())  # stops the service thread from checking the handler
            {"" if before else enable}
            r.bytes[0] = 1
            {SEGFAULT}
        """,
        status=-signal.SIGSEGV,
        preload=True,
    )
    assert ended.stderr.count("Fatal Python error: Segmentation fault") == 1
    assert "in string_at" in ended.stderr


def test_a_real_segfault_without_faulthandler_kills_silently(run):
    ended = run(
        f"""
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            r.bytes[0] = 1
            {SEGFAULT}
        """,
        status=-signal.SIGSEGV,
    )
    assert ended.stderr == ""


def test_the_service_thread_replaces_a_handler_that_bypassed_libc(run):
    ended = run(
        """
        libc = ctypes.CDLL(None)
        original = libc.signal  # looked up before it is redirected
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            ours = helper.installed()
            original(signal.SIGSEGV, libc._exit)
            until(lambda: helper.installed() == ours)
            r.bytes[0] = 1
            print("served", flush=True)
            ctypes.string_at(8)
        """,
        status=signal.SIGSEGV,
    )
    assert ended.stdout == "served\n"


@pytest.mark.parametrize("loaded", ["before", "after"])
def test_a_library_cannot_replace_our_handler(run, helper, tmp_path, loaded):
    library = helper if loaded == "before" else shutil.copy(helper, tmp_path)
    run(f"""
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            ours = helper.installed()
            library = ctypes.CDLL({str(library)!r})
            library.install_repairing.restype = u64
            page = library.install_repairing(0, 0)
            assert helper.installed() == ours
            r.bytes[0] = 1
            ctypes.c_int.from_address(page).value = 5
            assert library.repairs() == 1
    """)


def test_starting_a_program_keeps_the_recorded_handler(run):
    run("""
        import subprocess
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            page = helper.install_repairing(0, 0)
            subprocess.run(["true"], check=True)  # its child of vfork resets all handlers
            ctypes.c_int.from_address(page).value = 5
    """)


@pytest.mark.parametrize("before", [True, False])
def test_a_thread_that_blocks_all_signals_can_fault_and_make_system_calls(run, before):
    run(f"""
        from concurrent.futures import ThreadPoolExecutor
        thread = ThreadPoolExecutor(1)
        def block():
            return thread.submit(signal.pthread_sigmask, signal.SIG_BLOCK, signal.valid_signals()).result()
        _native.lib.dsm_syscalls_enable(True)
        node = Node(); r = node.region(pages=4)
        {"block()" if before else ""}
        with running(node) as manager:
            {"" if before else "block()"}
            thread.submit(r.bytes.__setitem__, 0, 1).result()
            assert thread.submit(os.write, os.pipe()[1], r.bytes).result() == 4 * PAGE
            assert signal.SIGINT in block()
            os.setgid(os.getgid())  # glibc still gets its own signal
    """)


@pytest.mark.parametrize("before", [True, False])
def test_another_filter_and_its_handler_keep_working(run, before):
    run(f"""
        _native.lib.dsm_syscalls_enable(True)
        node = Node(); r = node.region(pages=4)
        {"helper.trap_getsid(1)" if before else ""}
        with running(node) as manager:
            {"" if before else "helper.trap_getsid(1)"}
            for _ in range(100):
                os.getsid(0)
                assert os.write(os.memfd_create("x"), r.bytes) == 4 * PAGE
            assert helper.repairs() == 100
    """)


def test_function_pointers_and_asynchronous_io_fetch_pages(run):
    run("""
        _native.lib.dsm_syscalls_enable(True)
        node = Node(); r = node.region(pages=4)
        notified = []
        signal.signal(signal.SIGUSR1, lambda *_: notified.append(1))
        with running(node) as manager:
            assert helper.write_through_pointer(os.pipe()[1], u64(r.address), 9) == 9
            for as_list, fd in enumerate((os.memfd_create("x"), os.pipe()[1])):
                assert helper.write_asynchronously(fd, u64(r.address), 4 * PAGE, as_list) == 4 * PAGE
                until(lambda: len(notified) == as_list + 1)
    """)


def test_a_trap_of_another_filter_kills_if_it_has_no_handler(run):
    run(
        """
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            helper.trap_getsid(0)
            os.getsid(0)
        """,
        status=-signal.SIGSYS,
    )


def test_faults_work_if_the_kernel_refuses_our_filter(run):
    run("""
        helper.forbid_filters()
        _native.lib.dsm_syscalls_enable(True)
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            assert _native.lib.dsm_syscalls_state() == -errno.EPERM
            r.bytes[0] = 1
    """)


def test_a_segfault_kills_after_faulthandler_was_disabled(run):
    run(
        f"""
        import faulthandler
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            faulthandler.enable()
            faulthandler.disable()
            r.bytes[0] = 1
            {SEGFAULT}
        """,
        status=-signal.SIGSEGV,
    )


def test_a_segfault_kills_if_another_handler_does_nothing(run):
    run(
        f"""
        helper.install_useless()
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            {SEGFAULT}
        """,
        status=-signal.SIGSEGV,
    )


def test_faulthandler_can_be_enabled_before_and_after_the_worker_starts(run):
    ended = run(
        f"""
        import faulthandler
        faulthandler.enable()
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            faulthandler.disable()
            faulthandler.enable()
            r.bytes[0] = 1
            {SEGFAULT}
        """,
        status=-signal.SIGSEGV,
    )
    assert ended.stderr.count("Fatal Python error: Segmentation fault") == 1


@pytest.mark.parametrize("flags, block, mask", [(0, 0, 2), (0, 1, 3), (0x40000000, 0, 0)])
def test_another_handler_gets_its_faults_with_its_signal_mask(run, flags, block, mask):
    run(f"""
        page = helper.install_repairing({flags}, {block})
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            ctypes.c_int.from_address(page).value = 5
            assert helper.repairs() == 1 and helper.repair_mask() == {mask}
            r.bytes[0] = 1
            assert helper.repairs() == 1
    """)


def test_a_one_shot_handler_is_called_once(run):
    run(
        """
        page = helper.install_repairing(0x80000000 - (1 << 32), 0)
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            ctypes.c_int.from_address(page).value = 5
            ctypes.string_at(8)
        """,
        status=-signal.SIGSEGV,
    )


def test_a_sigsegv_sent_by_a_process_kills(run):
    run(
        """
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            os.kill(os.getpid(), signal.SIGSEGV)
            signal.pause()
        """,
        status=-signal.SIGSEGV,
    )


def test_executing_code_in_a_region_is_a_real_segfault(run):
    run(
        """
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            ctypes.CFUNCTYPE(None)(r.address)()
        """,
        status=-signal.SIGSEGV,
    )
