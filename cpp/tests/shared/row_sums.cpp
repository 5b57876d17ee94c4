#include "row_sums.hpp"

namespace gradquorum {
GRADQUORUM_ROW_SUMS(template)
}
