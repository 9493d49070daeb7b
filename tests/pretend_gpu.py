"""A GPU for tests on a CPU: torch's `privateuse1` backend, with its storage in host memory.

Its tensors are plain `torch.Tensor`s on the device "pretend", so views, `p.data = ...`, version counters, storage use
counts, autograd and DDP's reducer are torch's own. Each operation runs the CPU's kernel on the same memory. Like CUDA,
it refuses mixed devices, and it counts kernels, host synchronizations and bytes. Work is done when it is queued, so a
missing wait between streams goes unnoticed. But streams are ordered: events and blocking operations wait for the
collectives that are ahead of them on their stream, and every thread starts on the default stream.

`install()` changes torch for the rest of the process: call it in a worker, before the first backward pass.
"""

import sys
import threading
import time
import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from functools import cache, partial, wraps
from typing import Any

import torch
from torch import Tensor
from torch.utils import _device, backend_registration
from torch.utils._python_dispatch import TorchDispatchMode

NAME = "pretend"
aten: Any = torch.ops.aten
C: Any = torch._C
kernels: Counter[str] = Counter()  # by the line of rscd_nb that launched them; "script" for all others
waits: Counter[str] = Counter()  # host synchronizations, likewise
memory = {"now": 0, "peak": 0}  # bytes
queues: list[Callable[[], None]] = []  # `synchronize` calls each, to wait for work that runs in the background
_libraries: list[Any] = []  # their kernels are registered while they live
_thread = threading.local()
_empty = torch.empty  # before it is patched
_HOST, _CPU_KERNELS = torch.device("cpu"), C.DispatchKeySet(C.DispatchKey.CPU)


def why_unavailable() -> str:
    """Empty if this torch can run the mock GPU. It relies on private interfaces, as they are from 2.14 on."""
    return "" if torch.__version__ >= "2.14" else f"the mock GPU needs torch 2.14, not {torch.__version__}"


def where() -> str:
    """The innermost line of rscd_nb in the call stack."""
    frame: Any = sys._getframe()
    while frame:
        if "/rscd_nb/" in (name := frame.f_code.co_filename) and not name.endswith("devices.py"):
            return f"{name.rpartition('/')[2]}:{frame.f_lineno}"
        frame = frame.f_back
    return "script"


# Memory


def is_pretend(x: Any) -> bool:
    return isinstance(x, Tensor) and not (x.is_cpu or x.is_meta)


def _count_bytes(size: int) -> None:
    memory["now"] += size
    memory["peak"] = max(memory["peak"], memory["now"])


def _storage_on_device(host: Any) -> Any:
    """A storage of the device that owns the memory of a CPU storage."""
    storage = C._construct_storage_from_data_pointer(host.data_ptr(), torch.device(NAME, 0), host.nbytes())
    storage.host = host
    _count_bytes(host.nbytes())
    weakref.finalize(storage, _count_bytes, -host.nbytes()).atexit = False
    return storage


def _storage_on_host(storage: Any) -> Any:
    if hasattr(storage, "host"):
        return storage.host
    return C._construct_storage_from_data_pointer(storage.data_ptr(), torch.device("cpu"), storage.nbytes())  # a slice


def _as_cpu_would(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run the CPU's kernel of an operation that touches no element."""
    return op.redispatch(_CPU_KERNELS, *args, **kwargs)


def _place(tensor: Tensor, storage: Any, like: Tensor) -> Tensor:
    op = aten.set_.source_Storage_storage_offset
    return _as_cpu_would(op, tensor, storage, like.storage_offset(), like.shape, like.stride())


def _on_device(host: Tensor) -> Tensor:
    return _place(C._acc.create_empty_tensor((0,), host.dtype), _storage_on_device(host.untyped_storage()), host)


def on_host(x: Any) -> Any:
    """Arguments with each tensor of the device replaced by a CPU tensor in the same memory."""
    if is_pretend(x):
        storage = _storage_on_host(x.untyped_storage())
        return _empty(0, dtype=x.dtype, device=_HOST).set_(storage, x.storage_offset(), x.shape, x.stride())
    if isinstance(x, (list, tuple)):
        return [on_host(each) for each in x]
    return _HOST if isinstance(x, torch.device) else x


def tensors_in(arguments: Iterable[Any]) -> list[Tensor]:
    found = []
    for x in arguments:
        if type(x) in (list, tuple):
            found += tensors_in(x)
        elif isinstance(x, Tensor):
            found.append(x)
    return found


def _follow(tensor: Tensor, host: Tensor) -> None:
    """Give a tensor the shape and memory that an operation has given its CPU twin."""
    storage = tensor.untyped_storage()
    if storage.nbytes() != host.untyped_storage().nbytes():
        _place(tensor, _storage_on_device(host.untyped_storage()), host)
    elif (tensor.shape, tensor.stride()) != (host.shape, host.stride()):
        _place(tensor, storage, host)


# Operations

_VIEWS = "as_strided view _reshape_alias unfold view_as_real view_as_complex is_set_to"
_SETS = "set_.source_Storage set_.source_Storage_storage_offset set_.source_Tensor"
_ALLOCATIONS = "empty.memory_format empty_strided"
_WAITS = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2", "bincount", "_linalg_check_errors"}
_TAKE_CPU_INDICES = {"index", "_index_put_impl_"}


def is_dense(t: Tensor) -> bool:
    return t.is_contiguous() or t.permute(sorted(range(t.ndim), key=t.stride, reverse=True)).is_contiguous()


def _foreach_kernels(name: str, args: tuple) -> int:
    """One where CUDA takes its fast path (ATen/native/ForeachUtils.h), else one for each tensor."""
    lists = [x for x in args if isinstance(x, (list, tuple)) and x and isinstance(x[0], Tensor)]
    dtypes = [{t.dtype for t in tensors} for tensors in lists]
    one_dtype = all(len(each) == 1 for each in dtypes) if name == "_foreach_copy_" else len(set().union(*dtypes)) == 1
    layouts = [[[(n, step) for n, step in zip(t.shape, t.stride()) if n != 1] for t in tensors] for tensors in lists]
    are_alike = all(layout == layouts[0] for layout in layouts) and all(map(is_dense, tensors_in(lists)))
    return 1 if one_dtype and are_alike else len(lists[0])


def _count(name: str, args: tuple, tensors: list[Tensor]) -> None:
    """Count an operation, or refuse it as CUDA would."""
    on_cpu = [t for t in tensors if not is_pretend(t)]
    if name in _TAKE_CPU_INDICES:
        is_waiting = any(t.dtype == torch.bool or t.ndim and t.is_cpu for t in tensors_in(args[1]))
    elif any(t.ndim or name.startswith(("_fused_", "_amp_")) for t in on_cpu):  # others take CPU scalars
        raise RuntimeError(f"Expected all tensors to be on the same device: {name} at {where()}")
    else:
        is_waiting = name in _WAITS
    if is_waiting:
        current_stream().synchronize()
    elif name != "resize_":
        kernels[where()] += _foreach_kernels(name, args) if name.startswith("_foreach_") else 1


def _returned(x: Any, given: dict[int, Tensor]) -> Any:
    """A result with its tensors on the device; `given` has the arguments by the id of their CPU twins."""
    if isinstance(x, (list, tuple)):
        return type(x)([_returned(each, given) for each in x])
    if not isinstance(x, Tensor):
        return x
    return given[id(x)] if id(x) in given else _on_device(x)


def _allocate(op: Any, *args: Any, **kwargs: Any) -> Tensor:
    return _on_device(op(*args, **kwargs | {"device": _HOST}))


@cache
def _signature(op: Any) -> tuple[str, list[int], list[tuple[int, str]]]:
    """An operation's name, the positions at which it takes a tensor but no number, and the arguments it may resize."""
    name, declared = op.overloadpacket.__name__, list(enumerate(op._schema.arguments))
    operands = [k for k, x in declared if isinstance(x.type, C.TensorType) and not x.kwarg_only]
    written = [(k, x.name) for k, x in declared if x.is_write and not name.startswith(("_foreach_", "_fused_"))]
    return name, [] if C._should_allow_numbers_as_tensors(name) else operands, written


def _run(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Any operation: the CPU's kernel on the same memory."""
    (name, operands, written), tensors = _signature(op), tensors_in([*args, *kwargs.values()])
    host_args, host_kwargs = on_host(args), {key: on_host(value) for key, value in kwargs.items()}
    _count(name, args, tensors)
    if kwargs.get("generator") is not None:
        raise RuntimeError(f"Expected a '{NAME}' device type for generator but found 'cpu': {name} at {where()}")
    given = dict(zip(map(id, tensors_in([*host_args, *host_kwargs.values()])), tensors))
    for k in operands:
        if isinstance(x := args[k], (int, float)):  # torch hands a scalar operand to Python as a number
            host_args[k] = torch.tensor(x, dtype=torch.result_type(on_host(tensors[0]), x), device="cpu")
    result = op(*host_args, **host_kwargs)
    for host in tensors_in(host_args[k] if k < len(args) else host_kwargs.get(key) for k, key in written):
        if is_pretend(tensor := given[id(host)]):
            _follow(tensor, host)
    if name.startswith("_foreach_") and name.endswith("_"):  # CUDA's kernels do this themselves
        torch.autograd.graph.increment_version(args[0])
    return _returned(result, given)


def _copy(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    """A copy to or from the host blocks it, unless it is `non_blocking` and does not end in pageable memory."""
    is_inside = is_pretend(source) and is_pretend(target)
    is_queued = is_inside or non_blocking and (is_pretend(target) or _is_pinned(target))
    if is_queued:
        kernels[where()] += 1
    else:
        current_stream().synchronize()
    on_host(target).copy_(on_host(source))
    return target


def _to_copy(source: Tensor, non_blocking: bool = False, **options: Any) -> Tensor:
    options.pop("pin_memory", None)
    target = aten.empty_like(source, **options)
    return _copy(source, _pin(target) if non_blocking and target.is_cpu else target, non_blocking)


def _foreach_copy(targets: list[Tensor], sources: list[Tensor], non_blocking: bool = False) -> None:
    if all(map(is_pretend, [*targets, *sources])):
        if len({target.dtype for target in targets}) > 1:
            raise RuntimeError(f"CUDA corrupts targets of several dtypes (pytorch#173531): _foreach_copy_ at {where()}")
        return _run(aten._foreach_copy_.default, targets, sources)
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source, non_blocking)


def _op(name: str) -> Any:
    packet, _, overload = name.partition(".")
    return getattr(getattr(aten, packet), overload or "default")


def _register_operations() -> None:
    everything, library = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    _libraries.extend([everything, library])
    everything.fallback(_run, "PrivateUse1")
    own: dict[str, Callable] = {name: partial(_as_cpu_would, _op(name)) for name in f"{_VIEWS} {_SETS}".split()}
    own |= {name: partial(_allocate, _op(name)) for name in _ALLOCATIONS.split()}
    # torch would split these into other operations, which CUDA does not.
    names = [name.removeprefix("aten::") for name in C._dispatch_get_all_op_names()]
    whole = [name for name in names if name.startswith("_foreach_") and not name.endswith("out")]
    own |= {name: partial(_run, _op(name)) for name in [*whole, "convolution", "convolution_backward"]}
    own |= {"native_layer_norm": partial(_run, aten.native_layer_norm.default)}
    own |= {"_copy_from": _copy, "_to_copy": _to_copy, "_foreach_copy_": _foreach_copy}
    own |= {"record_stream": lambda tensor, stream: None}
    for name, kernel in own.items():
        library.impl(name, kernel, "PrivateUse1")


# Autocast: the operations of CUDA's lists that the tests' models use

_LOWER_PRECISION = "linear matmul mm bmm addmm conv1d conv2d"
_FLOAT32 = "layer_norm mse_loss"


def _autocast(op: Any, dtype: torch.dtype | None, *args: Any, **kwargs: Any) -> Any:
    dtype = dtype or torch.get_autocast_dtype(NAME)
    with C._ExcludeDispatchKeyGuard(C.DispatchKeySet(C.DispatchKey.AutocastPrivateUse1)):
        return op(*(x.to(dtype) if is_pretend(x) and x.is_floating_point() else x for x in args), **kwargs)


def _register_autocast() -> None:
    everything, library = _libraries
    everything.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for names, dtype in ((_LOWER_PRECISION, None), (_FLOAT32, torch.float32)):
        for name in names.split():
            library.impl(name, partial(_autocast, _op(name), dtype), "AutocastPrivateUse1")


# What torch does for CUDA outside its dispatcher


def _pin(tensor: Tensor) -> Tensor:
    vars(tensor.untyped_storage())["pinned"] = True
    return tensor


def _is_pinned(tensor: Tensor) -> bool:
    return hasattr(tensor.untyped_storage(), "pinned")


def _may_pin(factory: Callable) -> Callable:
    @wraps(factory)
    def make(*args: Any, pin_memory: bool = False, **kwargs: Any) -> Tensor:
        return _pin(factory(*args, **kwargs)) if pin_memory else factory(*args, **kwargs)

    return make


class PinnedInCpp(TorchDispatchMode):
    """A context in which torch's C++ code can pin memory, as DDP does with `find_unused_parameters`."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _is_pinned(args[0]) if func is aten.is_pinned.default else _may_pin(func)(*args, **kwargs or {})


def _from_dlpack(tensor: Tensor) -> Tensor:
    """The same memory in a storage of its own, which keeps the tensor alive."""
    twin = torch.utils.dlpack.from_dlpack(on_host(tensor))
    storage = C._construct_storage_from_data_pointer(twin.data_ptr(), tensor.device, twin.untyped_storage().nbytes())
    storage.owner = tensor.detach()
    return _place(C._acc.create_empty_tensor((0,), tensor.dtype), storage, twin)


def _copy_storage(storage: Any) -> Any:
    return _storage_on_device(_storage_on_host(storage).clone())


def _replace(owner: Any, name: str, on_device: Callable) -> None:
    """Replace a function for a first argument that is on the device."""
    original = getattr(owner, name)

    def call(x: Any, *args: Any, **kwargs: Any) -> Any:
        is_ours = getattr(getattr(x, "device", None), "type", None) == NAME
        return (on_device if is_ours else original)(x, *args, **kwargs)

    setattr(owner, name, call)


def _patch_torch() -> None:
    _replace(Tensor, "is_shared", lambda tensor: True)  # "always True for CUDA tensors"
    _replace(Tensor, "record_stream", lambda tensor, stream: None)
    _replace(torch, "from_dlpack", _from_dlpack)
    _replace(torch.UntypedStorage, "clone", _copy_storage)
    _device._device_constructors()  # caches torch's own factories, to which the default device applies
    for name in ("empty", "empty_like", "zeros", "zeros_like", "tensor"):
        setattr(torch, name, _may_pin(getattr(torch, name)))
    for name, method in {"pin_memory": lambda tensor: _pin(tensor.clone()), "is_pinned": _is_pinned}.items():
        setattr(Tensor, name, method)
    torch.serialization.register_package(
        0, lambda storage: None, lambda storage, place: _copy_storage(storage) if place.startswith(NAME) else None
    )


# `torch.pretend`, the counterpart of `torch.cuda`


def _wait_on_host(ends: list[threading.Event]) -> None:
    waits[where()] += 1
    for end in ends:
        end.wait()


class Event:
    is_behind = False  # True: the device reaches no event until the host waits for it

    def __init__(self, enable_timing: bool = False, blocking: bool = False) -> None:
        self._has_timing, self._time, self._is_reached = enable_timing, 0.0, True
        self.behind: list[threading.Event] = []  # what its stream was waiting for when it was recorded

    def record(self, stream: Stream | None = None) -> None:
        self._time, self._is_reached, self.behind = time.perf_counter(), False, (stream or current_stream()).blockers()

    def query(self) -> bool:
        self._is_reached |= not Event.is_behind and all(end.is_set() for end in self.behind)
        return self._is_reached

    def synchronize(self) -> None:
        _wait_on_host(self.behind)
        self._is_reached = True

    def elapsed_time(self, later: Event) -> float:
        if not all(event._has_timing and event.query() for event in (self, later)):
            raise RuntimeError("Both events must have timing enabled, and be completed")
        return 1000 * (later._time - self._time)


class Stream:
    """Keeps the ends of the collectives that its next work must wait for."""

    def __init__(self, device: Any = None) -> None:
        self.device, self._lock = device, threading.Lock()
        self._blockers: list[threading.Event] = []

    def blockers(self) -> list[threading.Event]:
        return [end for end in self._blockers if not end.is_set()]

    def block_until(self, ends: list[threading.Event]) -> None:
        with self._lock:
            self._blockers = [*self.blockers(), *ends]

    def wait_event(self, event: Event) -> None:
        self.block_until(event.behind)

    def wait_stream(self, stream: Stream) -> None:
        self.block_until(stream.blockers())

    def synchronize(self) -> None:
        _wait_on_host(self.blockers())


_default_stream = Stream()


def current_stream() -> Stream:
    return getattr(_thread, "stream", _default_stream)


def is_current() -> bool:
    """Whether this thread has selected the device. If not, CUDA would use GPU 0 on every rank."""
    return getattr(_thread, "is_current", False)


class _Module(backend_registration._DummyBackendModule):
    Event, Stream = Event, Stream

    def current_stream(self, device: Any = None) -> Any:
        return current_stream()

    @contextmanager
    def stream(self, stream: Any) -> Generator[None]:
        before, _thread.stream = current_stream(), stream
        try:
            yield
        finally:
            _thread.stream = before

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]

    def synchronize(self, device: Any = None) -> None:
        waits[where()] += 1
        for wait_for_all in queues:
            wait_for_all()

    def mem_get_info(self, device: Any = None) -> tuple[int, int]:
        return 2**34 - memory["now"], 2**34

    def set_device(self, device: Any) -> None:
        _thread.is_current = True

    @contextmanager
    def device(self, device: Any) -> Generator[None]:
        before, _thread.is_current = is_current(), True
        try:
            yield
        finally:
            _thread.is_current = before

    def get_rng_state(self, device: Any = None) -> Tensor:  # it draws from the CPU's generator
        return torch.get_rng_state()

    def set_rng_state(self, state: Tensor, device: Any = None) -> None:
        torch.set_rng_state(state)


def install() -> torch.device:
    """Add the device to this process."""
    backend_registration._setup_privateuseone_for_python_backend(NAME, backend_module=_Module())
    torch.autograd.set_multithreading_enabled(False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of kernels that replace torch's
        _register_operations()
        _register_autocast()
    _patch_torch()
    return torch.device(NAME, 0)
