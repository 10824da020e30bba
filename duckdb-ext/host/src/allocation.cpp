// Calls the functions of DuckDB's C API that throw, for allocation.rs. Rust can't catch an exception of C++.

#include <cstdint>
#include <cstdio>
#include <exception>

namespace {

// Null if the call has returned. Otherwise what it has thrown, until the thread's next failure.
template <class Call> const char *caught(Call call) noexcept {
    try {
        call();
        return nullptr;
    } catch (const std::exception &exception) {
        static thread_local char reason[2048];
        std::snprintf(reason, sizeof reason, "%s", exception.what());
        return reason;
    }
}

} // namespace

extern "C" const char *maniac_assign_string(void (*assign)(void *, uint64_t, const char *, uint64_t), void *vector,
                                            uint64_t row, const char *bytes, uint64_t length) noexcept {
    return caught([=] { assign(vector, row, bytes, length); });
}

extern "C" const char *maniac_reserve_list(unsigned (*reserve)(void *, uint64_t), void *vector, uint64_t values) noexcept {
    return caught([=] { reserve(vector, values); });
}
